"""Removes the containers, networks and volumes that dead test runs of this checkout have left.

A run locks a file in `PROJECTS` for each of its Compose projects, and deletes the file after the project. The kernel
releases the lock when the process ends, however that happens. So a file that is not locked names a dead project.
"""

import fcntl
import subprocess
import sys
from pathlib import Path

PROJECTS = Path(__file__).parents[2] / ".compose-projects"
_COMMAND_SECONDS = 90.0
_LIST_AND_REMOVE = (
    (("container", "ls", "--all"), ("container", "rm", "--force")),
    (("network", "ls"), ("network", "rm")),
    (("volume", "ls"), ("volume", "rm")),
)
"""Containers come first, because they use the others."""


class ProjectLock:
    """Shows that a Compose project belongs to a running process."""

    def __init__(self, project, folder=PROJECTS):
        """Raises BlockingIOError if another process has the lock."""
        folder.mkdir(exist_ok=True)
        self._path = folder / project
        self._file = self._path.open("a")
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            self._file.close()
            raise

    def release(self):
        """Leaves the project to the next run."""
        self._file.close()

    def forget(self):
        """Call this when nothing of the project is left."""
        self._path.unlink(missing_ok=True)
        self.release()


def remove_dead_projects(folder=PROJECTS):
    for project in sorted(path.name for path in folder.glob("*")):
        try:
            lock = ProjectLock(project, folder)
        except BlockingIOError:
            continue  # its run is alive
        print(f"removing the containers of an earlier run: {project}", file=sys.stderr)
        try:
            _remove_project(project)
        except (OSError, subprocess.SubprocessError) as error:
            print(f"they stay until the next run: {getattr(error, 'stderr', None) or error}", file=sys.stderr)
            lock.release()
        else:
            lock.forget()


def _remove_project(project):
    for list_command, remove_command in _LIST_AND_REMOVE:
        ids = _docker(*list_command, "--quiet", f"--filter=label=com.docker.compose.project={project}").split()
        if ids:
            _docker(*remove_command, *ids)


def _docker(*arguments):
    command = ["docker", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=_COMMAND_SECONDS).stdout
