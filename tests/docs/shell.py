"""An interactive bash on a terminal of 80 columns, into which a test pastes commands as a reader would."""

import os
import pty
import re
import select
import signal
import subprocess
import termios
from contextlib import suppress
from pathlib import Path

from tests.docs.pages import COLUMNS

PATIENCE_SECONDS = 240
_FINISHED = "<the pasted commands have finished>"
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_JOB_NOTICE = re.compile(r"^\[\d+\][-+ ].*\n", re.MULTILINE)


class Shell:
    """``screen`` has what was printed since the last `paste`."""

    def __init__(self, directory, environ):
        self._terminal, inner = pty.openpty()
        termios.tcsetwinsize(inner, (50, COLUMNS))
        # The prompts are empty, so that the screen has only what the commands print.
        variables = {**environ, "PS1": "", "PS2": "", "VIRTUAL_ENV_DISABLE_PROMPT": "1", "HISTFILE": os.devnull}
        # The terminal must become the controlling one of a new session, or bash has no job control.
        self._bash = subprocess.Popen(
            ["setsid", "--ctty", "bash", "--norc", "--noediting", "-i"],
            stdin=inner,
            stdout=inner,
            stderr=inner,
            cwd=directory,
            env=variables,
        )
        attributes = termios.tcgetattr(inner)
        attributes[3] &= ~termios.ECHO  # The local modes: what is pasted does not appear among the output.
        termios.tcsetattr(inner, termios.TCSANOW, attributes)
        os.close(inner)
        self._received = b""

    @property
    def screen(self):
        text = self._received.decode(errors="replace").replace("\r\n", "\n")
        text = text.replace(f"{_FINISHED}\n", "")
        text = re.sub(r"^.*\r", "", text, flags=re.MULTILINE)  # A line of progress is overwritten.
        return _JOB_NOTICE.sub("", _ESCAPE_SEQUENCE.sub("", text))

    @property
    def directory(self):
        return Path(f"/proc/{self._bash.pid}/cwd").resolve()

    def paste(self, commands):
        """Runs the commands, and returns when the shell has finished the last one."""
        self._received = b""
        os.write(self._terminal, f"{commands}echo '{_FINISHED}'\n".encode())
        self.read_until(lambda: f"{_FINISHED}\r\n".encode() in self._received)

    def read_until(self, condition):
        while not condition():
            readable, _, _ = select.select([self._terminal], [], [], PATIENCE_SECONDS)
            assert readable, f"nothing more was printed after:\n{self.screen}"
            self._received += os.read(self._terminal, 65536)

    def close(self):
        """Kills the shell and all that it has started: they are the processes of its session."""
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(ProcessLookupError):
                if os.getsid(int(process.name)) == self._bash.pid:
                    os.kill(int(process.name), signal.SIGKILL)
        self._bash.wait()
        os.close(self._terminal)
