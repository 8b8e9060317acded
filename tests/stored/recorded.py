"""The folders in ``releases``, and what the tests need to open them."""

import io
import json
import re
import shlex
import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Cluster
from tests.rigs.waiting import TIMEOUT
from tests.stored.files import read_json, replay_history, write_json

FOLDER = Path(__file__).with_name("releases")


def find_version(release):
    return tuple(map(int, re.match(r"(\d+)\.(\d+)", release).groups()))


RELEASES = sorted((path.name for path in FOLDER.iterdir()), key=lambda name: (find_version(name), name))


def since(version):
    """Returns the releases from this version on."""
    return [release for release in RELEASES if find_version(release) >= find_version(version)]


def older_ones_long(releases):
    """Returns the releases as parameters. All but the newest have the size ``long``, each on one worker."""
    *older, newest = releases
    return [*(pytest.param(name, marks=[pytest.mark.long, pytest.mark.xdist_group(name)]) for name in older), newest]


@contextmanager
def start_etcd(folder, binaries):
    """Yields the endpoint of an etcd with the recorded content."""
    with Cluster(1, unsafe_no_fsync=True, binaries=binaries) as etcd:
        replay_history(folder, etcd.endpoints)
        yield etcd.endpoints[0]


def run_command(endpoint, home, line):
    """Returns the JSON that a command prints."""
    environ = {"HOME": str(home), "ETCDMETA_ENDPOINTS": endpoint, "ETCDMETA_OUTPUT": "json"}
    environ["ETCDMETA_TIMEOUT"] = f"{TIMEOUT:g}s"  # `history` leaves out the generations that it cannot read in time
    output, errors = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True), io.StringIO()
    assert run(CliSession(environ, io.StringIO(), output, errors), shlex.split(line)) == 0, errors.getvalue()
    return json.loads(output.buffer.getvalue())


def readdress_agent(directory, endpoint):
    """An upgrade leaves etcd where it is. The recorded ports may now belong to any program, so nothing may use them."""
    with closing(EtcdStrategy([endpoint])) as etcd:
        etcd_id = etcd.read(b"/", deadline=time.monotonic() + TIMEOUT).header.cluster_id
    changes = {
        "sources.json": {"etcd": [endpoint], "agents": []},
        "members.json": {"given": [endpoint], "members": [f"http://{endpoint}"], "etcdClusterId": str(etcd_id)},
    }
    for name, values in changes.items():
        if (file := directory / name).exists():
            write_json(file, {key: values.get(key, value) for key, value in read_json(file).items()})
