"""Completion of names, and "did you mean"."""

from __future__ import annotations

import gc
import re

import pytest

from etcdmeta.cli.main import main
from etcdmeta.embedded import Cluster
from tests.cli.conftest import Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd

pytestmark = mostly_in_process


@pytest.fixture
def named(etcd_cli: Cli) -> Cli:
    for line in (
        "node join alpha:8088",
        "db create metrics",
        "db create logs",
        "db create $(reboot)",
        "rp create logs.weekly --duration 7d --replicas 1",
        "sub create logs.weekly mirror --mode ALL http://mirror:1",
        "group create metrics --at now",
        "node join beta:8088",
        "plan decommission 1",
        "user create annette",
        "record set owner 1",
        "record set limits 1 --db logs",
    ):
        result = etcd_cli(*line.split(), *["--password-file", "-"] * line.startswith("user"), stdin="secret\n")
        assert result.code == 0, result.err
    return etcd_cli


@pytest.mark.long
def test_misspelt_names(named: Cli) -> None:
    for line, meant in {
        "db show metrcs": ["metrics"],
        "shard status --db METRICS": ["metrics"],
        "rp drop logs.weekyl --yes": ["weekly"],
        "node show alpah:8088": ["alpha:8088"],
        "user grant anette logs read": ["annette"],
        "sub drop logs.weekly miror --yes": ["mirror"],
        "rp drop metrics.weekyl --yes": [],  # the similar policy belongs to another database
        "node show n11": [],
        "db show unheard": [],
    }.items():
        result = named(*line.split())
        assert (result.code, re.findall(r"did you mean '(.*)'\?", result.err)) == (3, meant), line


@pytest.mark.usefixtures("named")
@on_real_etcd
def test_completion(
    etcd_cluster: Cluster,
    etcd_prefix: str,
    environ: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(gc, "set_threshold", lambda _: None)
    start = f"etcdmeta --endpoints {etcd_cluster.endpoints[0]} --cluster={etcd_prefix} --timeout 1m "
    for line, offered in {
        "db drop ": "metrics logs",  # without the name that the shell would execute
        "db create ": "",
        "rp alter logs.": "logs.autogen logs.weekly",
        "rp alter logs.weekly --name ": "",
        "shard status --db=m": "metrics",
        "shard status --rp m": "metrics.autogen",
        "shard copy 1 --to ": "n1 alpha:8088 n2 beta:8088",
        "node replace alpha:8088 b": "beta:8088",
        "plan apply ": "1",
        "history --plan ": "1",
        "user drop ": "annette",
        "record show ": "owner",
        "record delete --db logs ": "limits",
        "sub drop logs.weekly ": "mirror",
        "--endpoints 127.0.0.1:1 --timeout 100ms db drop ": "",
        "--user ann db drop ": "",  # does not ask for the password
    }.items():
        words = re.sub("([:=])", r" \1 ", start + line).split(" ")  # as bash splits them
        request = {"_ETCDMETA_COMPLETE": "complete_bash", "COMP_WORDS": "\n".join(words), "COMP_CWORD": len(words) - 1}
        for name, value in {**environ, **request}.items():
            monkeypatch.setenv(name, str(value))
        with pytest.raises(SystemExit):
            main([])
        out, err = capsys.readouterr()
        assert (out.split(), err) == (offered.split(), ""), line
