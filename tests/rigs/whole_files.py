"""Lets nodes treat a few rows like a large shard, whose files they send and check one at a time."""

from unittest.mock import patch

from etcdmeta.node.data import whole_files
from etcdmeta.node.storage import file_export


def make_patches():
    return patch.object(whole_files, "MIN_BYTES", 1), patch.object(file_export, "PAGE_BYTES", 1)


def use_whole_files():
    """For the rest of the process."""
    for each in make_patches():
        each.start()
