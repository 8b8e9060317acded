"""The progress line of long operations."""

from __future__ import annotations

import io
import threading

import pytest

from etcdmeta.cli.display import progress as progress_module
from etcdmeta.cli.display.progress import ProgressMeter
from etcdmeta.cli.runtime.session import CliSession
from tests.cli.conftest import Terminal
from tests.store.worlds import wait_until


def test_description(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress_module.time, "monotonic", lambda: 100.0)
    meter = ProgressMeter("loading")
    assert meter.describe(103.0) == "loading (3 s)"
    meter.update(1_000, 5_000)
    assert meter.describe(102.0) == "loading: 1,000 of 5,000 records, 500 records/s, 8 s left"


def test_the_line_is_shown_only_on_a_terminal_and_removed_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress_module, "_SECONDS_BEFORE_FIRST_DRAW", 0.0)
    monkeypatch.setattr(progress_module, "_REDRAW_SECONDS", 0.01)
    terminal = Terminal()
    session = CliSession({}, io.StringIO(), io.StringIO(), terminal)
    with session.show_progress("loading") as meter:
        meter.update(3, 9)
        wait_until(lambda: "of 9" in terminal.getvalue(), "the line is drawn")
        session.note("message")
        wait_until(lambda: "\r\x1b[Kmessage\n\r\x1b[Kloading" in terminal.getvalue(), "the line is below the message")
    assert terminal.getvalue().endswith("\r\x1b[K")
    pipe = io.StringIO()
    with CliSession({}, io.StringIO(), io.StringIO(), pipe).show_progress("loading") as meter:
        meter.update(3, 9)
    assert pipe.getvalue() == ""


def test_the_line_is_not_drawn_in_front_of_a_message() -> None:
    class SlowTerminal(Terminal):
        def write(self, text: str) -> int:
            if text == "message\n":
                drawing.start()
                drawing.join(0.1)  # its chance to get ahead of the message
            return super().write(text)

    terminal = SlowTerminal()
    session = CliSession({}, io.StringIO(), io.StringIO(), terminal)
    drawing = threading.Thread(target=session.status_line.draw, args=("loading",))
    session.note("message")
    drawing.join()
    assert terminal.getvalue() == "message\n\r\x1b[Kloading"


def test_the_line_does_not_wrap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    terminal = Terminal()
    CliSession({}, io.StringIO(), io.StringIO(), terminal).status_line.draw("word " * 10)
    assert 0 < len(terminal.getvalue().removeprefix("\r\x1b[K")) < 20
