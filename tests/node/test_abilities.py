"""What a node does and says if its storage lacks optional parts, or overrides those that whole files rely on."""

import logging

import pytest

from etcdmeta.node import ColumnStorage
from etcdmeta.node.storage.abilities import find_abilities, log_missing_abilities
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.rigs.nodes import NodeRig


def derive(base, *methods, **attributes):
    """A subclass that overrides these methods."""
    return type("Mine", (base,), dict.fromkeys(methods, lambda *_: None) | attributes)


BARE = derive(ColumnStorage, "create", "shards", "drop", "merge", "scan")
WITH_FILES = derive(BARE, "list_whole_files", "check_whole_file", "read_whole_file", "adopt_whole_file")
DECLARED = derive(ParquetStorage, "merge", files_hold_rows=True)
BY_MIXIN = type("Mine", (derive(object, files_hold_rows=True), derive(ParquetStorage, "merge")), {})


@pytest.mark.parametrize(
    ("kind", "lists_files", "warning", "notice"),
    [
        (ParquetStorage, True, "", ""),
        (derive(ParquetStorage, "drop"), True, "", ""),
        (
            derive(ParquetStorage, "merge"),
            False,
            "overrides merge(), so its shards are copied and verified row by row",
            "",
        ),
        (derive(ParquetStorage, "scan"), False, "as are its queries", ""),
        (DECLARED, True, "", ""),
        (BY_MIXIN, True, "", ""),
        (type("Both", (DECLARED, derive(ParquetStorage, "scan")), {}), False, "overrides scan()", ""),
        (type("Both", (DECLARED, derive(ParquetStorage, files_hold_rows=False)), {}), False, "", "is False"),
        (type("Both", (DECLARED, derive(ParquetStorage, "scan", files_hold_rows=True)), {}), True, "", ""),
        (derive(DECLARED, "drop"), True, "", ""),
        (derive(DECLARED, "merge"), False, "set files_hold_rows = True", ""),
        (derive(ParquetStorage, "merge", "list_whole_files"), True, "may be copied", ""),
        (derive(ParquetStorage, "merge", files_hold_rows=False), False, "", "whole files (files_hold_rows is False)"),
        (
            derive(WITH_FILES, "merge"),
            True,
            "",
            "without sizes (it lacks shard_bytes), deletions (it lacks erase_rows)",
        ),
        (derive(WITH_FILES, files_hold_rows=False), False, "", "files_hold_rows is False"),
        (derive(BARE, "list_whole_files"), True, "", "whole files (it lacks check_whole_file)"),
        (BARE, False, "", "whole files (it lacks list_whole_files)"),
        (derive(BARE, "erase_rows", "set_aside"), False, "", "deletions (it lacks drop_set_aside)"),
        (Storage, False, "", "whole files (it is not a ColumnStorage), quick selections (it lacks scan_selected);"),
    ],
)
def test_whole_files_and_the_log(tmp_path, caplog, kind, lists_files, warning, notice):
    storage = kind(tmp_path)
    assert find_abilities(storage).lists_files is lists_files
    with caplog.at_level(logging.INFO, "etcdmeta.node"):
        log_missing_abilities(storage)
    for level, expected in ((logging.WARNING, warning), (logging.INFO, notice)):
        lines = [record.getMessage() for record in caplog.records if record.levelno == level]
        assert [expected in line for line in lines] == [True] * bool(expected), lines


def test_a_node_warns_at_its_start(etcd_cluster, etcd_prefix, tmp_path, caplog):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        rig.start_nodes(1, storage=derive(ParquetStorage, "merge"))
    assert caplog.text.count("the storage Mine overrides merge()") == 1
