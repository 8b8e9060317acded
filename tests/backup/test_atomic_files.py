"""`create_output_file` creates complete files or none, and reports correctly which."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from etcdmeta.backup import create
from etcdmeta.errors import InvalidInput


def test_a_failed_write_leaves_no_file(tmp_path: Path) -> None:
    def write() -> None:
        with create.create_output_file(tmp_path / "backup", overwrite=False) as file:
            file.write(b"first half")
            raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(InvalidInput, match="No space left") as caught:
        write()
    assert "no incomplete file remains" in str(caught.value.remedy)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("overwrite", [False, True])
def test_a_failed_sync_of_the_folder_keeps_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overwrite: bool
) -> None:
    def fail(_: Path) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("etcdmeta.durable_files.sync_folder", fail)
    with (
        pytest.raises(OSError, match="Input/output"),
        create.create_output_file(tmp_path / "backup", overwrite=overwrite) as file,
    ):
        file.write(b"complete")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"complete"]
