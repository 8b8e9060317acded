"""Output that depends on the terminal: the pager, and screens that refresh."""

from __future__ import annotations

import shutil
import signal
import subprocess
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TextIO

from etcdmeta.cli.display.text import count_rows, display_width, escape_unprintable
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.report.listing import Listing, SnapshotInfo
from etcdmeta.report.printed_commands import has_command


def print_screens(
    session: CliSession, screens: Iterable[Sequence[str]], listing: Listing[Any], info: SnapshotInfo | None
) -> None:
    """Print screens with an empty line between them if the format is for people, else the listing.

    On a terminal, they begin with the warning about the source of the data, if there is one.
    """
    if session.output.is_table:
        lines = [line for screen in screens for line in ("", *screen)]
        warning = format_warning(session, session.source_warning.take())
        print_via_pager(session, [*warning, *session.output.fit(lines[1:])])
    else:
        session.output.print_listing(listing, info)


def format_warning(session: CliSession, text: str) -> list[str]:
    """Return the lines that put a warning above a screen; none for an empty text."""
    return [*session.output.fit([escape_unprintable(f"warning: {session.output.complete(text)}")]), ""] if text else []


def print_via_pager(session: CliSession, lines: Iterable[str]) -> None:
    """Print the lines. If the terminal cannot show them all at once, print them through a pager, as git does.

    The pager is ``$PAGER``, or ``less`` if that is not set. An empty ``PAGER`` and ``PAGER=cat`` disable it. Unless
    ``$LESS`` is set, less gets the options ``FRX``: exit if all lines fit, keep colours, leave the text on the screen.
    """
    output = session.output
    if not output.is_terminal:
        output.print_lines(lines)
        return
    lines = list(lines)
    pager = session.environ.get("PAGER", "less" if shutil.which("less") else "")
    height = shutil.get_terminal_size().lines
    if len(lines) < height or pager in ("", "cat"):
        output.print_lines(lines)
        return
    session.close()  # the user may leave the pager open for long
    output.stream.flush()
    environment = {**session.environ, "LESS": session.environ.get("LESS", "FRX")}
    # $PAGER is a command line, such as `less -S`, so it needs a shell. It comes from the user's own environment.
    # Without the trap, Ctrl-C would end that shell, and nobody would wait for the pager.
    with _defer_signals():
        done = subprocess.run(
            f"trap : INT QUIT; {pager}",
            shell=True,
            input="".join(line + "\n" for line in lines).encode(errors="backslashreplace"),
            stdout=output.stream,
            env=environment,
            check=False,
        )
    if done.returncode in (126, 127):  # the shell has said that it cannot start the pager
        output.print_lines(lines)


@contextmanager
def _defer_signals() -> Iterator[None]:
    """Keep this process alive while the pager runs. Otherwise the pager and the user's shell would share the keyboard.

    Signals from the keyboard are meant for the pager: less stops a search with Ctrl-C. SIGTERM takes effect afterwards.
    """
    received: set[int] = set()
    # Not SIG_IGN, which the pager would inherit.
    handlers = {
        number: signal.signal(number, lambda caught, _: received.add(caught))
        for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        if signal.SIGTERM in received:
            signal.raise_signal(signal.SIGTERM)


# --- Screens that refresh, as with ``shard status --watch``

_ENTER_SCREEN = "\x1b[?1049h\x1b[?25l\x1b[?7l"  # alternate screen, no cursor, no wrapping: each line takes one row
_LEAVE_SCREEN = "\x1b[?7h\x1b[?25h\x1b[?1049l"
_BEGIN_UPDATE = "\x1b[?2026h\x1b[H"  # terminals that support it show all of an update at once
_END_UPDATE = "\x1b[?2026l"
_CLEAR_LINE = "\x1b[K"
_WRAPPED = "\x1b[?7h{}\x1b[?7l"  # for commands: one that is cut may do something else


@contextmanager
def live_screen(stream: TextIO) -> Iterator[Callable[[Sequence[str]], None]]:
    """Use the terminal's alternate screen while the block runs. Returns a function that draws a full screen of lines.

    If they do not all fit, the last row says how many are missing. Afterwards the terminal shows what it showed before,
    followed by the lines that were drawn last.
    """
    last_lines: Sequence[str] = ()

    def draw(lines: Sequence[str]) -> None:
        nonlocal last_lines
        last_lines = lines
        width, free = shutil.get_terminal_size()
        rows = []
        for number, line in enumerate(lines, start=1):
            needed = count_rows(line, width) if has_command(line) else 1
            if needed + (number < len(lines)) > free:
                rows.append(f"… {len(lines) - number + 1} more lines")
                free -= 1
                break
            # The spaces overwrite the rest of the last row.
            rows.append(line if needed == 1 else _WRAPPED.format(line + " " * (-display_width(line) % width)))
            free -= needed
        rows += [""] * free
        # Rows are cleared one by one, because clearing the whole screen would flicker.
        stream.write(_BEGIN_UPDATE + "\r\n".join(_CLEAR_LINE + row for row in rows) + _END_UPDATE)
        stream.flush()

    stream.write(_ENTER_SCREEN)
    stream.flush()
    try:
        yield draw
    finally:
        stream.write(_LEAVE_SCREEN)
        stream.writelines(line + "\n" for line in last_lines)
        stream.flush()
