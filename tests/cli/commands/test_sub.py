"""``etcdmeta sub`` keeps the secrets in URLs out of arguments and screens."""

import pytest

from tests.cli.conftest import Cli


@pytest.mark.parametrize("url", ["http://ann:geheim@h:1", "http://h:1/write?u=ann&p=geheim", "udp://h:1?token=geheim"])
def test_a_secret_is_refused_as_a_destination_and_as_a_name(etcd_cli: Cli, url: str) -> None:
    etcd_cli("cluster", "init")
    etcd_cli("db", "create", "d")
    refused = [
        etcd_cli("sub", "create", "d.autogen", "s", url),
        etcd_cli("sub", "create", "d.autogen", url, "http://h:2"),
        etcd_cli("sub", "create", "d.autogen", url, "http://h:2", "--dry-run"),
        etcd_cli("query", f"CREATE SUBSCRIPTION s ON d.autogen DESTINATIONS ANY '{url}'"),
        etcd_cli("query", "-", stdin=f"""CREATE SUBSCRIPTION "{url}" ON d.autogen DESTINATIONS ANY 'http://h:2'"""),
    ]
    assert [run.code for run in refused] == [2] * len(refused)
    others = [etcd_cli("sub", "drop", "d.autogen", url, "--yes"), etcd_cli("sub", "list"), etcd_cli("history")]
    assert not any("geheim" in run.out + run.err for run in refused + others)
    assert etcd_cli("sub", "create", "d.autogen", "s", "http://h:1/write?db=d").code == 0
