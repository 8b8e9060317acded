"""The disk with the shards goes away under a running node. A rename of the folder stands in for the unmount."""

from contextlib import closing

import pytest

from etcdmeta import errors
from etcdmeta.replication.gate_file import Floor, GateFile

FLOOR = Floor(cluster_id=7, node_id=1, epoch=1, generation=5)


@pytest.mark.parametrize("other_files", [(), ("gate", "gate.lock")], ids=["empty mount point", "another disk"])
def test_the_gate_writes_its_file_only_to_the_disk_with_which_it_has_started(tmp_path, other_files):
    """Otherwise the next start would find an intact file, and take the wrong disk for the node's own."""
    folder, away, other = tmp_path / "shards", tmp_path / "away", tmp_path / "other"
    folder.mkdir()
    with closing(GateFile(folder / "gate")) as file:
        file.write(FLOOR)
        folder.rename(away)
        folder.mkdir()
        for name in other_files:
            (folder / name).write_text("foreign")

        with pytest.raises(errors.ConfigurationInvalid, match="not the disk"):
            file.write(FLOOR, starts=2)
        assert {path.name: path.read_text() for path in folder.iterdir()} == dict.fromkeys(other_files, "foreign")

        folder.rename(other)
        away.rename(folder)
        file.write(FLOOR._replace(generation=6))
        assert file.read().generation == 6
