"""The command line of the reference node, on any storage: the options of ``etcdmeta agent run``, and a few more."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryFile
from typing import Annotated, Literal

import typer
from aiohttp import web

from etcdmeta.agent import AgentConfig
from etcdmeta.agent.datadir import find_agent_directory
from etcdmeta.agent.jobs import check_jobs
from etcdmeta.agent.process import run as run_process
from etcdmeta.cli.commands.agent import (
    AgentOptions,
    adapt_suggested_commands,
    complete_options,
    configure_agent,
    logging_to_stderr,
)
from etcdmeta.cli.main import Program, main
from etcdmeta.cli.runtime.app import single_command, subcommand
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.settings import parse_seconds
from etcdmeta.durable_files import is_out_of_space
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError
from etcdmeta.model.durations import SECOND, Duration
from etcdmeta.node import DatabaseNode, Job
from etcdmeta.node.allocator import share_memory_between_threads
from etcdmeta.node.node import WriteCheck
from etcdmeta.node.storage.base import AnyStorage, ColumnStorage
from etcdmeta.quoting import quote_word

_EPILOG = """
The node takes the options and the configuration file of `etcdmeta agent run`, including --endpoints, --cluster, --user,
--cacert, --cert, --key, --token-file and --config. These differ:

\b
  --data-dir  has the folders agent and shards
  --host      is also where the node listens, for /write, /read and other nodes
  --listen    is a free port on loopback by default
  --disk      is the folder shards by default
  --data-url  is the node itself by default

`etcdmeta help reference` describes the node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """The options that an agent does not have."""

    grace: Annotated[
        str,
        typer.Option(metavar="DURATION", help="How long the files of a moved shard stay; seconds without a unit."),
    ] = "1d"
    verify_every: Annotated[
        str,
        typer.Option(metavar="DURATION", help="Compare all shards with their other owners within this time, or never."),
    ] = "7d"
    shard_files: Annotated[
        Literal["intact", "lost"] | None,
        typer.Option(help="What became of the shards. Only for a start after the gate's file was lost."),
    ] = None


class _NodeWithoutQueries(DatabaseNode):
    _runs_no_queries = True


def run_node_program(
    make_storage: Callable[[Path], AnyStorage],
    routes: Callable[[DatabaseNode], Iterable[web.AbstractRouteDef]],
    *,
    check_write: WriteCheck | None = None,
    jobs: Iterable[Job] = (),
    runs_no_queries: bool = False,
) -> int:
    """Runs a node with the arguments of this process, and returns the exit code. ``runs_no_queries``: see `Node`."""
    app = single_command()

    @subcommand(app, "node", epilog=_EPILOG)
    def run(session: CliSession, agent_options: AgentOptions, options: NodeOptions) -> None:
        """Run a database node with its agent, until SIGTERM or Ctrl-C."""
        own_jobs = check_jobs(jobs)
        with logging_to_stderr(session):
            grace, verify_every = _parse_grace(options.grace), _parse_period(options.verify_every)
            completed = complete_options(session, agent_options)
            config = _configure(session, completed)
            config.check_node_port()  # before the storage creates its folder
            adapt_suggested_commands(session, config)
            storage = _open_storage(make_storage, Path(completed.data_dir or "", "shards"))
            if isinstance(storage, ColumnStorage):
                share_memory_between_threads()
            node = (_NodeWithoutQueries if runs_no_queries else DatabaseNode)(
                replace(config, disk=config.disk or storage.folder),
                storage,
                routes=routes,
                grace=grace,
                shard_files=options.shard_files,
                verify_every=verify_every,
                check_write=check_write,
                jobs=own_jobs,
            )
            _run_node(session, node, _own_url(completed))

    command = typer.main.get_command(app)
    command.context_settings["help_option_names"] = ["-h", "--help"]
    return main(program=Program(_find_program_name(), command))


def _configure(session: CliSession, options: AgentOptions) -> AgentConfig:
    """Combines the result of `complete_options` with the node's defaults."""
    options = replace(
        options,
        data_dir=str(find_agent_directory(Path(options.data_dir or ""))),
        data_url=options.data_url or (_own_url(options) if options.metrics else None),
        listen=options.listen or "127.0.0.1:0",
    )
    return configure_agent(session, options)


def _open_storage(make_storage: Callable[[Path], AnyStorage], folder: Path) -> AnyStorage:
    """Checks the folder now, so that a node which could store nothing does not join the cluster."""
    try:
        storage = make_storage(folder)
        _check_writable(storage.folder)
    except OSError as error:
        raise ConfigurationInvalid(
            f"cannot keep shards in {folder}: {error.strerror or error}",
            value=str(folder),
            rule="it is a folder in which the node's user may write",
            remedy="choose another --data-dir, or change the owner of this one",
        ) from error
    except (TypeError, AttributeError) as error:  # otherwise it would be reported as a defect of etcdmeta
        raise ConfigurationInvalid(
            f"cannot create the storage: {error}",
            rule="main takes a ColumnStorage or ShardStorage with all five methods, whose constructor takes the folder",
            remedy="correct the class; `etcdmeta help duckdb` has an example",
        ) from error
    return storage


def _check_writable(folder: Path) -> None:
    """Raises OSError. A full disk passes, because only a running node can drop its shards or give them away."""
    try:
        TemporaryFile(dir=folder).close()
    except OSError as error:
        if not is_out_of_space(error):
            raise


def _run_node(session: CliSession, node: DatabaseNode, url: str) -> None:
    def announce() -> None:
        session.stdout.write(f"node {node.node_id} is ready at {url}\n")
        session.stdout.flush()

    try:
        run_process(node, announce)
    except EtcdMetaError as error:
        # The gate names the argument of Python, which is a flag here.
        error.message = error.message.replace("shard_files=", "--shard-files ")
        error.remedy = error.remedy and error.remedy.replace("shard_files=", "--shard-files ")
        raise


def _own_url(options: AgentOptions) -> str:
    return f"{'https' if options.tls_client_ca else 'http'}://{options.host}"


def _parse_grace(text: str) -> float:
    """Returns seconds."""
    try:
        seconds = float(text)  # also "inf"
    except ValueError:
        return Duration.parse(text) / SECOND
    if math.isnan(seconds) or seconds < 0:
        raise ConfigurationInvalid(
            f"invalid value for --grace: {text}", value=text, rule="it is at least 0", remedy="for example --grace 1d"
        )
    return seconds


def _parse_period(text: str) -> float | None:
    """Returns seconds, or None for ``never``."""
    return None if text == "never" else parse_seconds(text, "--verify-every")


def _find_program_name() -> str:
    """What to type to run this program."""
    module = sys.modules["__main__"].__spec__
    if module is None:
        return f"python {quote_word(sys.argv[0])}"
    return f"python -m {module.name.removesuffix('.__main__')}"
