"""What the shell offers where no cluster is needed. Names in a cluster are in test_known_names.py."""

from __future__ import annotations

import gc
import shlex
import subprocess
from pathlib import Path

import pytest

from etcdmeta.cli.main import main
from etcdmeta.cli.runtime.completion import OFFER_FILES, OFFER_FOLDERS
from tests.cli.conftest import Cli
from tests.cli.processes import PROGRAM


@pytest.mark.parametrize(
    ("line", "words", "code"),
    [
        ("help pro", "production", 0),
        ("help a", "access agent agents api", 0),
        ("help shard st", "status", 0),
        ("help production ", "", 0),
        ("-o ", "table wide json jsonl yaml csv tsv name", 0),
        ("db list --output j", "json jsonl", 0),
        ("--log-format ", "text json", 0),
        ("watch --kind da", "database", 0),
        ("shard status --state d", "damaged down", 0),
        ("user grant ann logs ", "read write all", 0),
        ("db create x --shards-per-group ", "auto", 0),
        ("db create ", "", 0),
        ("--timeout ", "", 0),
        ("--version --cacert ", "", OFFER_FILES),
        ("db list --config ", "", OFFER_FILES),
        ("backup ", "", OFFER_FILES),
        ("import ", "", OFFER_FILES),
        ("cluster recover one ", "", OFFER_FILES),
        ("etcd run --data-dir ", "", OFFER_FOLDERS),
    ],
)
def test_offers(
    line: str, words: str, code: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(gc, "set_threshold", lambda _: None)
    typed = f"etcdmeta {line}".split(" ")
    monkeypatch.setenv("_ETCDMETA_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", "\n".join(typed))
    monkeypatch.setenv("COMP_CWORD", str(len(typed) - 1))
    with pytest.raises(SystemExit) as ended:
        main([])
    assert (capsys.readouterr().out.split(), ended.value.code) == (words.split(), code)


@pytest.mark.long
def test_bash_adds_file_names_only_for_a_file(cli: Cli, tmp_path: Path) -> None:
    program = tmp_path / "etcdmeta"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(PROGRAM)} "$@"\n')
    program.chmod(0o755)
    # The real compopt works only while a person completes a line.
    script = f"""{cli("completion", "bash").out}
        compopt() {{ echo "compopt $1 $2"; }}
        complete -p etcdmeta
        COMP_CWORD=2
        COMP_WORDS=(etcdmeta -o js); _etcdmeta_completion ./etcdmeta; echo "${{COMPREPLY[*]}}"
        COMP_WORDS=(etcdmeta --key ''); _etcdmeta_completion ./etcdmeta"""
    done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.splitlines() == ["complete -F _etcdmeta_completion etcdmeta", "json jsonl", "compopt -o default"]
