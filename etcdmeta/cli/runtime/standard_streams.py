"""``-`` in place of a path: standard input or output, and never a file of that name."""

from __future__ import annotations

from typing import TYPE_CHECKING, TextIO

from etcdmeta.cli.display.pipes import write_completely
from etcdmeta.errors import InvalidInput

if TYPE_CHECKING:
    from etcdmeta.cli.display.output import Output


def refuse_stream(path: object, name: str) -> None:
    """Raise `InvalidInput` if the path is ``-``. ``name``: of the option or setting."""
    if path == "-":
        raise InvalidInput(
            f"{name} does not accept - for standard input or output",
            value="-",
            remedy="give a path; a file or folder with that name is ./-",
        )


def refuse_terminal(stream: TextIO, name: str) -> None:
    """Raise `InvalidInput` if the stream, which is meant for binary data, is a terminal."""
    if stream.isatty():
        raise InvalidInput(f"the data is binary, and {name} is a terminal", remedy="use a file or a pipe")


def check_stdout(output: Output, *, is_binary: bool) -> None:
    """Raise `InvalidInput` unless standard output can take the content of a file, and nothing else."""
    if not output.is_table:
        raise InvalidInput(
            "standard output cannot have both the data and the output of -o", remedy="write to a file, or omit -o"
        )
    if is_binary:
        refuse_terminal(output.stream, "standard output")


def write_stdout(output: Output, content: bytes) -> None:
    """Write the content of a file. Raises `InvalidInput` if the reader has left, as for a file that takes no more."""
    try:
        write_completely(output.stream, content)
    except BrokenPipeError:
        raise InvalidInput(
            "cannot write standard output: its reader has left before the end",
            remedy="check the next command of the pipe, and discard what it has stored",
        ) from None
    except OSError as error:
        raise InvalidInput(f"cannot write standard output: {error.strerror}", remedy="discard what it has") from None
