"""Wherever the reference node of a release starts, today's starts as the same node. ``scripts/compat`` runs this file.

``tests/reference/test_shared_settings.py`` has many more settings, without processes.
"""

import socket
import sys
from typing import NamedTuple

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from tests.compat.versions import V0_2, V0_3
from tests.sizes import soak

FLAGS = "--data-dir {folder} --host {host} --endpoints {etcd}"


class Environment(NamedTuple):
    """``file``: the user's configuration file. ``warnings``: the settings that today's node cannot follow."""

    release: str
    flags: str = FLAGS
    variables: str = ""
    file: str = ""
    cluster: str = "default"
    warnings: tuple[str, ...] = ()


ENVIRONMENTS = {
    "variables of another cluster": Environment(
        V0_2,
        variables="ETCDMETA_CLUSTER=prod ETCDCTL_USER=root ETCDCTL_CACERT=gone ETCDCTL_ENDPOINTS={taken}",
        warnings=("cacert", "user", "cluster"),
    ),
    "file of a running agent": Environment(
        V0_2,
        file='[agent]\ndata-dir = "other"\nhost = "other:1"\nlisten = "{taken}"\nmetrics = "{taken}"',
        warnings=("listen", "metrics"),
    ),
    "broken file, and a user that etcd does not have": Environment(
        V0_2, variables="ETCDCTL_USER=root:geheim ETCDMETA_OUTPUT=xml", file="[agent", warnings=("config", "output")
    ),
    "abbreviated and empty flags": Environment(
        V0_2,
        flags="--data {folder} --ho {host} --e={etcd} --c {name} --gra 5 --t 30 --join=",
        variables="ETCDMETA_CLUSTER=prod",
        cluster="{name}",
    ),
    "no flag at all": Environment(
        V0_3,
        flags="",
        variables="ETCDCTL_ENDPOINTS={etcd} ETCDMETA_CONTEXT=mine",
        file='[contexts.mine]\ncluster = "{name}"\n[agent]\ndata-dir = "{folder}"\nhost = "{host}"\nlisten = "{free}"',
        cluster="{name}",
    ),
}
REPETITIONS = {"file of a running agent"}
"""CI has the same settings in ``test_shared_settings.py``."""


@pytest.mark.parametrize("name", [soak(name) if name in REPETITIONS else name for name in ENVIRONMENTS])
def test_start(name, new, check_out):
    environment = ENVIRONMENTS[name]
    with reference_nodes(1, new.directory) as (node,), socket.create_server(("127.0.0.1", 0)) as taken:
        values = {"folder": node.folder, "host": node.host, "free": node.agent, "name": new.cluster}
        values |= {"etcd": new.endpoints[0], "taken": f"127.0.0.1:{taken.getsockname()[1]}"}
        (file := new.directory / "etcdmeta" / "config.toml").parent.mkdir()
        file.write_text(environment.file.format(**values))
        variables = dict(word.split("=") for word in environment.variables.format(**values).split())
        variables |= {"ETCDMETA_CONFIG": "", "XDG_CONFIG_HOME": str(new.directory)}
        command = [sys.executable, "-P", "-m", "etcdmeta.reference", *environment.flags.format(**values).split()]

        ids = []
        for path in (check_out(environment.release), new.path):
            node.launch(command, new.directory, PYTHONPATH=str(path), **variables)
            node.wait_until_ready()
            ids.append(node.id)
            node.stop()
        with MetaStore.open(new.endpoints, cluster=environment.cluster.format(**values)) as store:
            assert ids == [store.read_consistent().node(node.host).id] * 2
        warnings = [line.partition("starting without the setting ")[2] for line in node.output().splitlines()]
        assert tuple(warning.split()[0] for warning in warnings if warning) == environment.warnings
        assert "geheim" not in node.output()
