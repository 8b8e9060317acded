"""``etcdmeta sub`` keeps the secrets in URLs out of arguments and screens."""

import pytest

from etcdmeta.commands.subscription import NOT_FORWARDED_NOTICE
from tests.cli.conftest import Cli
from tests.sizes import soak

PARAMETERS = ["http://h:1/write?u=ann&p=geheim", "udp://h:1?token=geheim", "http://h:1/write?key=geheim"]


@pytest.fixture(autouse=True)
def database(etcd_cli: Cli) -> None:
    etcd_cli("cluster", "init")
    etcd_cli("db", "create", "d")


def subscribe(etcd_cli: Cli, url: str):
    """In both ways that have the URL in an argument."""
    return [
        etcd_cli("sub", "create", "d.autogen", "s", url),
        etcd_cli("query", f"CREATE SUBSCRIPTION t ON d.autogen DESTINATIONS ANY '{url}'"),
    ]


def test_a_user_is_refused_in_an_argument(etcd_cli: Cli) -> None:
    runs = subscribe(etcd_cli, "http://ann:geheim@h:1")
    assert [(run.code, "geheim" in run.out + run.err) for run in runs] == [(2, False)] * 2


@pytest.mark.long
@pytest.mark.parametrize("url", [*map(soak, PARAMETERS[:-1]), PARAMETERS[-1]])
def test_a_parameter_that_is_named_like_a_secret_gets_a_warning(etcd_cli: Cli, url: str) -> None:
    runs = subscribe(etcd_cli, url)
    assert [(run.code, "other users of this machine" in run.err) for run in runs] == [(0, True)] * 2
    assert not any("geheim" in run.out + run.err for run in [*runs, etcd_cli("sub", "list"), etcd_cli("history")])
    harmless = etcd_cli("sub", "create", "d.autogen", "u", "http://h:1/write?db=d")
    assert harmless.err == f"warning: {NOT_FORWARDED_NOTICE}\n"


@pytest.mark.long
@pytest.mark.parametrize("url", ["http://ann:geheim@h:1", soak(PARAMETERS[0])])
def test_a_secret_is_refused_as_a_name(etcd_cli: Cli, url: str) -> None:
    refused = [
        etcd_cli("sub", "create", "d.autogen", url, "http://h:2"),
        etcd_cli("sub", "create", "d.autogen", url, "http://h:2", "--dry-run"),
        etcd_cli("query", "-", stdin=f"""CREATE SUBSCRIPTION "{url}" ON d.autogen DESTINATIONS ANY 'http://h:2'"""),
    ]
    assert [run.code for run in refused] == [2] * len(refused)
    others = [etcd_cli("sub", "drop", "d.autogen", url, "--yes"), etcd_cli("sub", "list"), etcd_cli("history")]
    assert not any("geheim" in run.out + run.err for run in refused + others)
