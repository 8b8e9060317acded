"""`Disk`: a real folder that remembers what was synced, and can be slow, hang, be full, or lose its power."""

import errno
import math
import os
import shutil
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.threads import Waiters

_BLOCK_BYTES = 4096
_BLOCKS = 25_000_000


class _Inode:
    """A file or a folder. It stays open, so that it can be read after its deletion, and keeps its number."""

    def __init__(self, path):
        self.descriptor = os.open(path, os.O_RDONLY)
        self.is_folder = Path(path).is_dir()
        self.synced_content = b""
        self.synced_entries = {}

    def read(self):
        return os.pread(self.descriptor, os.fstat(self.descriptor).st_size, 0)

    def __del__(self):
        os.close(self.descriptor)


class Disk:
    """``seconds``: the most that an access takes. ``on_sync`` is called before each sync of a file or folder."""

    def __init__(self, folder):
        self.folder = folder
        self.seconds = self.usual_seconds = 0.0
        self.is_full = self.is_read_only = False
        self.refused_at = -math.inf
        self.can_erase = True
        self._failures = []
        self.failing_merges = set()
        """The ids of the shards whose next merge fails."""
        self._delays = []
        self.on_sync = lambda: None
        self._hanging = set()
        self._waiters = Waiters()
        self._inodes = {}
        folder.mkdir()

    def access(self, shard_id=None):
        """Takes the time of one read or write."""
        delay = sum(seconds for delayed_id, seconds in self._delays if delayed_id == shard_id)
        scheduler.wait((self.seconds + delay) * scheduler.dice.uniform(0.1, 1))
        if self._hanging:
            self._waiters.wait_for(lambda: self._hanging.isdisjoint((None, shard_id)))

    @contextmanager
    def delaying(self, shard_id, seconds):
        self._delays.append((shard_id, seconds))
        yield
        self._delays.remove((shard_id, seconds))

    @contextmanager
    def failing(self, shard_id, share):
        self._failures.append((shard_id, share))
        yield
        self._failures.remove((shard_id, share))

    def does_call_fail(self, shard_id):
        return any(scheduler.dice.random() < share for failing_id, share in self._failures if failing_id == shard_id)

    def hang(self, shard_id=None):
        """None stands for the whole disk."""
        self._hanging.add(shard_id)

    def recover(self):
        self.seconds, self.is_full, self.is_read_only = self.usual_seconds, False, False
        self._hanging.clear()
        self._waiters.wake_all()

    def require_space(self):
        if self.is_read_only:
            self.refused_at = scheduler.now
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        if self.is_full:
            self.refused_at = scheduler.now
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    # --- In place of the functions of `os`

    def statvfs(self):
        free = 0 if self.is_full else _BLOCKS // 2
        return SimpleNamespace(
            f_frsize=_BLOCK_BYTES, f_blocks=_BLOCKS, f_bfree=free, f_bavail=free, f_files=0, f_favail=0
        )

    def fsync(self, descriptor):
        """A full disk refuses new blocks only here, as with delayed allocation."""
        self.on_sync()
        self.access()
        inode = self._find_inode(f"/proc/self/fd/{descriptor}")
        if inode.is_folder:
            inode.synced_entries = self._list(inode)
            self._forget_deleted()
            return
        content = inode.read()
        if (self.is_full or self.is_read_only) and _needs_block(inode.synced_content, content):
            os.ftruncate(descriptor, len(inode.synced_content))
            self.require_space()
        inode.synced_content = content

    # --- Power failures

    def lose_unsynced(self, loss):
        """Each file and folder loses its unsynced changes with the probability ``loss``. Returns their paths."""
        lost = []
        self.put_back(self._find_survivor(self._find_inode(self.folder), self.folder, loss, lost))
        return lost

    def take_image(self, loss=0):
        return self._find_survivor(self._find_inode(self.folder), self.folder, loss, lost=[])

    def put_back(self, image):
        shutil.rmtree(self.folder)
        self._inodes = {}
        self._rebuild(self.folder, image)

    def read_synced(self, path):
        """Returns what any power failure would leave of a file. None if it could vanish."""
        inode = self._find_synced(path)
        return inode and inode.synced_content

    def list_synced(self, folder):
        """Returns the names that the folder had at its last sync."""
        inode = self._find_synced(folder)
        return list(inode.synced_entries) if inode else []

    def _find_synced(self, path):
        inode = self._find_inode(self.folder)
        for name in path.relative_to(self.folder).parts:
            inode = inode and inode.synced_entries.get(name)
        return inode

    def write_durably(self, path, content):
        """For damage, which takes no time."""
        path.write_bytes(content)
        self._find_inode(path).synced_content = content

    def _find_survivor(self, inode, path, loss, lost):
        """Returns the content of a file, or the survivors in a folder by their names."""
        state = self._list(inode) if inode.is_folder else inode.read()
        synced = inode.synced_entries if inode.is_folder else inode.synced_content
        if state != synced and scheduler.dice.random() < loss:
            lost.append(path)
            state = synced
        if not inode.is_folder:
            return state
        return {name: self._find_survivor(entry, path / name, loss, lost) for name, entry in state.items()}

    def _rebuild(self, path, survivor):
        if isinstance(survivor, bytes):
            path.touch(0o600)
            self.write_durably(path, survivor)
        else:
            path.mkdir(0o700)
            entries = {name: self._rebuild(path / name, entry) for name, entry in survivor.items()}
            self._find_inode(path).synced_entries = entries
        return self._find_inode(path)

    def _list(self, folder):
        names = sorted(os.listdir(folder.descriptor))
        return {name: self._find_inode(f"/proc/self/fd/{folder.descriptor}/{name}") for name in names}

    def _find_inode(self, path):
        number = os.stat(path).st_ino
        if number not in self._inodes:
            self._inodes[number] = _Inode(path)
        return self._inodes[number]

    def _forget_deleted(self):
        self._inodes = {number: each for number, each in self._inodes.items() if os.fstat(each.descriptor).st_nlink}


def read_if_there(path):
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read()
    except FileNotFoundError:
        return None


def _needs_block(old, new):
    """The logs of a short run are small, so each addition counts as one that crosses the end of a block."""
    is_appended = len(new) > len(old) and new.startswith(old)
    return is_appended or _count_blocks(new) > _count_blocks(old)


def _count_blocks(content):
    return math.ceil(len(content) / _BLOCK_BYTES)
