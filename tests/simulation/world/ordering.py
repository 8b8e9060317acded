"""Removes the orders that differ between two runs of Python. ``PYTHONHASHSEED`` does the same for texts."""

from contextlib import suppress

from etcdmeta.model import persistentmap

_PACKAGES = ("etcdmeta", "tests", "asyncio", "aiohttp", "concurrent", "threading")


def fix_orders():
    """Call it after all imports."""
    for kind in _list_subclasses(object):
        if kind.__hash__ is object.__hash__ and str(kind.__module__).startswith(_PACKAGES):
            # The default hash is the address. With equal hashes, the order of a set follows from its changes alone.
            with suppress(TypeError):  # The classes of aiohttp's parser are in C, and never in a set.
                kind.__hash__ = int  # It returns 0, several times as fast as a function would.
    persistentmap._EMPTY = persistentmap.EMPTY_MAP._overlay = _OrderedTrie()


def _list_subclasses(kind):
    for subclass in type.__subclasses__(kind):
        yield subclass
        yield from _list_subclasses(subclass)


class _OrderedTrie(dict):
    """Replaces the map of rpds, which draws its order from the operating system."""

    def update(self, entries):
        return _OrderedTrie(self | entries)

    def insert(self, key, value):
        return self.update({key: value})

    def remove(self, key):
        rest = _OrderedTrie(self)
        del rest[key]
        return rest
