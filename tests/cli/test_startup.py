"""Commands start fast, because they import only what they use. `tests/benchmarks/startup.py` measures the time."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Mapping
from importlib.util import find_spec

import pydantic
import pytest

from etcdmeta.embedded import Cluster
from tests.cli.conftest import Cli
from tests.sizes import soak


def run_python(script: str, *arguments: str, env: Mapping[str, str]) -> str:
    command = [sys.executable, "-c", script, *arguments]
    return subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, timeout=60, check=True).stdout


def imported_by(*arguments: str, env: Mapping[str, str]) -> set[str]:
    script = "import sys; from etcdmeta.cli.main import main; assert main() == 0; print(*sys.modules)"
    return set(run_python(script, *arguments, env=env).splitlines()[-1].split())


@pytest.mark.parametrize("word", [soak("version"), "--version"])
def test_version_imports_no_library(environ: dict[str, str], word: str) -> None:
    assert not imported_by(word, env=environ) & {"typer", "pydantic", "grpc", "google.protobuf", "rich", "ssl"}


@pytest.mark.long
def test_shard_status_imports_only_what_it_uses(
    etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str, environ: dict[str, str]
) -> None:
    etcd_cli("cluster", "init")
    unused = {"etcd3.client", "rich", "yaml", "aiohttp", "prometheus_client", "grpc_status", "etcdmeta.influxql"}
    unused |= {
        f"etcdmeta.{name}" for name in ("agent", "services", "embedded", "influxdb", "rpc", "cli.commands.shard_owners")
    }
    unused |= {
        f"etcdmeta.{name}"
        for name in ("commands.shard", "report.shard_explain", "report.shard_json", "report.plan_view")
    }
    assert all(find_spec(name) for name in unused if name.startswith("etcdmeta."))
    flags = ("--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix)
    assert imported_by("shard", "status", *flags, env=environ) & unused == set()


@pytest.mark.long
def test_only_nodes_import_pyarrow(environ: dict[str, str]) -> None:
    script = """if True:
        import importlib, pkgutil, sys
        import etcdmeta.agent.agent, etcdmeta.replication, etcdmeta.store, etcdmeta.cli.commands as commands
        for module in pkgutil.iter_modules(commands.__path__, "etcdmeta.cli.commands."):
            importlib.import_module(module.name)
        print("pyarrow" in sys.modules)
    """
    assert run_python(script, env=environ) == "False\n"


@pytest.mark.long
@pytest.mark.parametrize(("output", "terminal"), [soak("table", False), ("table", True), soak("csv", False)])
def test_version_is_the_same_with_and_without_options(cli: Cli, output: str, terminal: bool) -> None:
    result = cli("version", env={"ETCDMETA_OUTPUT": output}, terminal=terminal)
    assert result == cli("version", "-o", output, terminal=terminal)
    for arguments in (["--version", "-o", output], ["-o", output, "--version"], ["db", "-o", output, "--version"]):
        assert result == cli(*arguments, terminal=terminal)
    assert re.search(rf"^pydantic[ ,]+{re.escape(pydantic.VERSION)}$", result.out, re.MULTILINE)
