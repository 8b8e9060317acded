"""Functions that the reference node of earlier releases imported, and so did copies of it. They are not offered."""

from etcdmeta.durable_files import is_out_of_space, sync_folder

__all__ = ["is_out_of_space", "sync_folder"]
