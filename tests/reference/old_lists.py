"""Lists of files in the formats that earlier releases wrote."""

from types import SimpleNamespace

from etcdmeta.durable_files import replace_file
from etcdmeta.reference.parquet.file_list import JOURNAL_NAME, LIST_NAME
from etcdmeta.reference.parquet.list_format import encode_list


def write_old_list(folder, list_format):
    """``folder`` is a `ShardFolder`. These formats have neither a journal nor gaps."""
    listed = folder.file_list
    content = SimpleNamespace(
        next_number=listed.next_number, blocks=listed.blocks, files=[file._replace(gaps="") for file in listed.files]
    )
    replace_file(folder.path / LIST_NAME, encode_list(folder.shard_id, content, list_format))
    (folder.path / JOURNAL_NAME).unlink(missing_ok=True)
