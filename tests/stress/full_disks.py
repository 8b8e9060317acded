"""Two full disks: one that is simulated in this process, and a real one for other processes."""

import errno
import io
import itertools
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE


def no_space():
    return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class SimulatedDisk:
    """Makes Python's file functions treat a folder as full. What is freed is taken at once, as by another writer.

    ``lacks`` is what has run out, or None:

    - ``"blocks"``: files can be created, but a new or emptied one takes no byte. Others can be overwritten.
    - ``"inodes"``: nothing can be created.
    - ``"quota"``: like ``"blocks"``, but the file system still shows free space.
    """

    def __init__(self, folder, monkeypatch):
        self.lacks = None
        self._folder = folder
        self._real = {name: getattr(os, name) for name in ("open", "mkdir", "pwrite", "statvfs")}
        self._real_open_file = io.open
        for name in self._real:
            monkeypatch.setattr(os, name, getattr(self, f"_{name}"))
        monkeypatch.setattr(io, "open", self._open_file)

    def refuse_data(self, _shard_id):
        """For `MemoryStorage.before`."""
        if self.lacks:
            raise no_space()

    def _is_full_at(self, path):
        return bool(self.lacks) and not isinstance(path, int) and Path(os.fsdecode(path)).is_relative_to(self._folder)

    def _open(self, path, flags, mode=0o666, **options):
        if not self._is_full_at(path):
            return self._real["open"](path, flags, mode, **options)
        is_unnamed = flags & os.O_TMPFILE == os.O_TMPFILE
        is_new = is_unnamed or (flags & os.O_CREAT and not os.path.lexists(path))
        if is_new and self.lacks == "inodes":
            raise no_space()
        descriptor = self._real["open"](path, flags, mode, **options)
        if (is_new or flags & os.O_TRUNC) and self.lacks != "inodes":
            with self._real_open_file("/dev/full", "r+b") as full:  # the kernel then refuses each write
                os.dup2(full.fileno(), descriptor, inheritable=False)
        return descriptor

    def _open_file(self, file, *arguments, opener=None, **options):
        if opener is None and self._is_full_at(file):
            opener = self._open
        return self._real_open_file(file, *arguments, opener=opener, **options)

    def _mkdir(self, path, *arguments, **options):
        if self._is_full_at(path) and not os.path.lexists(path):
            raise no_space()
        self._real["mkdir"](path, *arguments, **options)

    def _pwrite(self, descriptor, content, offset):
        is_empty = os.fstat(descriptor).st_size == 0
        if is_empty and self.lacks != "inodes" and self._is_full_at(Path(f"/proc/self/fd/{descriptor}").readlink()):
            raise no_space()
        return self._real["pwrite"](descriptor, content, offset)

    def _statvfs(self, path):
        is_full, total = self._is_full_at(path), 10**6
        blocks = 0 if is_full and self.lacks == "blocks" else total
        inodes = 0 if is_full and self.lacks == "inodes" else total
        return os.statvfs_result((4096, 4096, total, blocks, blocks, total, inodes, inodes, 0, 255))


class SmallDisk:
    """A file system in memory that only the processes see which start with ``enter``. It needs no root."""

    def __init__(self, folder, pid):
        self.enter = ["nsenter", "--target", str(pid), "--user", "--mount", "--preserve-credentials"]
        self.view = Path(f"/proc/{pid}/root{folder}")
        """The way to its files from outside."""
        self._folder = folder
        self._names = itertools.count()

    def usage(self):
        return shutil.disk_usage(self.view)

    def fraction(self):
        """The used part."""
        usage = self.usage()
        return usage.used / usage.total

    def launch(self, node, *options, program=("-m", "etcdmeta.reference")):
        """Starts a reference node whose folder is this disk. Does not wait."""
        place = ["--data-dir", str(node.folder), "--host", node.host, "--listen", node.agent]
        command = [*self.enter, sys.executable, *program, *place, *options]
        node.launch(command, **{DISK_REPORT_VARIABLE: "on"})

    def resize(self, megabytes):
        subprocess.run([*self.enter, "mount", "-o", f"remount,size={megabytes}m", "small", self._folder], check=True)

    @contextmanager
    def read_only(self):
        """The file system itself cannot become read-only while a node has files open, so a second mount covers it."""
        subprocess.run([*self.enter, "mount", "--bind", "-o", "ro", self._folder, self._folder], check=True)
        yield
        subprocess.run([*self.enter, "umount", "--lazy", self._folder], check=True)

    def fill(self):
        """Takes every free block and inode."""
        with suppress(OSError), (self.view / "filler").open("ab", buffering=0) as filler:
            while filler.write(bytes(4096)):
                pass
        with suppress(OSError):
            while True:
                (self.view / f"filler-{next(self._names)}").touch()

    def empty(self):
        for filler in self.view.glob("filler*"):
            filler.unlink()


@contextmanager
def small_disk(folder, megabytes=8, inodes=200):
    """Mounts it in a namespace of its own, which ends with its last process. So no mount can be left behind."""
    folder.mkdir(parents=True)
    script = f'mount -t tmpfs -o size={megabytes}m,nr_inodes={inodes},mode=700 small "$0" && echo mounted && exec cat'
    give_up = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
    if not (shutil.which("unshare") and shutil.which("nsenter")):
        give_up("install util-linux, for unshare and nsenter")
    command = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", script, str(folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if holder.stdout.readline() != b"mounted\n":
            give_up("this machine does not allow a mount in a user namespace")
        disk = SmallDisk(folder, holder.pid)
        assert disk.view.stat().st_dev != folder.stat().st_dev, "the test would fill a disk that is not its own"
        yield disk
