"""The screen of `shard status --watch`."""

from __future__ import annotations

import io

import pytest

from etcdmeta.cli.runtime.terminal import live_screen


def test_each_row_is_replaced_and_the_last_lines_stay_visible(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LINES", "3")
    stream = io.StringIO()
    with live_screen(stream) as draw:
        draw(["a", "b", "c", "d", "e"])
        assert "\x1b[H\x1b[Ka\r\n\x1b[Kb\r\n\x1b[K… 3 more lines\x1b[?2026l" in stream.getvalue()
        draw(["last"])
        assert stream.getvalue().endswith("\x1b[H\x1b[Klast\r\n\x1b[K\r\n\x1b[K\x1b[?2026l")
    assert stream.getvalue().endswith("\x1b[?7h\x1b[?25h\x1b[?1049llast\n")
    assert "\x1b[2J" not in stream.getvalue(), "clearing the whole screen would flicker"
