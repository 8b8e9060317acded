"""Functions that the reference node of earlier releases imported, and so did copies of it. They are not offered."""

from etcdmeta.durable_files import is_out_of_space, sync_folder
from etcdmeta.node.row_json import decode_rows, encode_rows

__all__ = ["decode_rows", "encode_rows", "is_out_of_space", "sync_folder"]
