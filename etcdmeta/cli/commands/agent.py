"""``etcdmeta agent run``: runs the agent of a database node. `agent_status` has the other subcommand."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from etcdmeta.cli.runtime.app import command_group, subcommand
from etcdmeta.cli.runtime.parse import parse_weight
from etcdmeta.cli.runtime.service_flags import select_service_flags
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.cli.runtime.settings import parse_seconds
from etcdmeta.errors import ConfigurationInvalid

if TYPE_CHECKING:
    from etcdmeta.agent import AgentConfig

app = command_group("agent")

_EPILOG = """
Run this beside each database node. The first agent creates the cluster:

\b
  etcdmeta agent run --data-dir /var/lib/etcdmeta --host db-1:8088 \\
    --endpoints etcd-1:2379,etcd-2:2379,etcd-3:2379

Other machines can --join only an agent that listens for them; see `etcdmeta help access`.

All options that take a value can also be set in the table [agent] of the configuration file, without the
leading hyphens. --user, --cacert, --cert and --key are for connections to etcd. Connections to other agents use the
same certificates, unless --tls-client-ca is set: then they use those of this agent. --token-file has a member's token,
for agents of --join that ask for one.

SIGTERM and Ctrl-C stop the agent with exit code 0. SIGHUP reloads the certificates. The exit code is 4 if the node was
removed from the cluster, or if another process is running as the same node. Logs go to stderr: -q logs only warnings,
-v logs more."""

_OptionalList = list[str] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentOptions:
    """The options of ``etcdmeta agent run``."""

    data_dir: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            help="Directory for the node's identity and cache; created if missing. Every node needs its own.",
        ),
    ] = None
    host: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Address at which other nodes reach the database node.")
    ] = None
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address to listen on. Other addresses than loopback need mutual TLS, or --insecure.  [default: "
            "127.0.0.1:8188]",
        ),
    ] = None
    advertise: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Address at which others reach this agent.  [default: as --listen]"),
    ] = None
    join: Annotated[
        _OptionalList,
        typer.Option(metavar="HOST:PORT,…", help="Agents that let this node join the cluster, instead of --endpoints."),
    ] = None
    label: Annotated[
        _OptionalList, typer.Option(metavar="KEY=VALUE", help="Label of the node, such as zone=a; repeatable.")
    ] = None
    weight: Annotated[
        str | None,
        typer.Option(
            metavar="NUMBER",
            help="The node's share of the shards is in proportion to it. Applied when it has changed since the last "
            "start.  [default: the node keeps its weight; 1 for a new one]",
        ),
    ] = None
    disk: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            help="Directory with the database's shards. The agent reports how full its disk is, and new shards avoid "
            "a full one.",
        ),
    ] = None
    ttl: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="A node that stops reporting is marked down after this time; later if etcd elects a leader.  "
            "[default: 10s]",
        ),
    ] = None
    max_age: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Refuse requests if the data is older than this.  [default: no limit]"),
    ] = None
    reconnect_delay: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Longest pause between attempts to reach etcd again.  [default: 1s]"),
    ] = None
    metrics: Annotated[
        str | None,
        typer.Option(
            metavar="[HOST:]PORT",
            help="The HTTP port: the status page, /query for clients of InfluxDB, /metrics, /targets, /health, "
            "/ready and /caught-up; only on loopback without HOST.",
        ),
    ] = None
    data_url: Annotated[
        str | None,
        typer.Option(metavar="URL", help="The database, to which the HTTP port forwards /write, SELECT and the like."),
    ] = None
    login_grace: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="How long users stay logged in without etcd.  [default: 5m; 1h while other agents have lost it too]",
        ),
    ] = None
    database_check: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Check the database, for example at http://127.0.0.1:8086/ping. While it does not answer with a 2xx "
            "status, the node is down. Without a check, the node is live even if no database runs.",
        ),
    ] = None
    delegate: Annotated[
        bool,
        typer.Option("--delegate", help="Read and write through the agents of --join even if etcd can be reached."),
    ] = False
    services: Annotated[
        str | None,
        typer.Option(
            metavar="NAMES",
            help="Which services of the cluster this agent may run: all (except repair), none, or some of "
            "plans, retention, precreation, stuck, ledger, downtime, tiering, replicas and repair, separated by "
            "commas. Each runs on one agent at a time.  [default: all]",
        ),
    ] = None
    auto_repair: Annotated[
        bool,
        typer.Option("--auto-repair", help="Also run the service repair, which replaces copies on lost nodes."),
    ] = False
    tls_cert: Annotated[str | None, typer.Option(metavar="FILE", help="Certificate chain of this agent (PEM).")] = None
    tls_key: Annotated[str | None, typer.Option(metavar="FILE", help="Private key of the certificate (PEM).")] = None
    tls_client_ca: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="The cluster's CA certificate, for nodes and for callers with a rule (PEM)."),
    ] = None
    tls_user_ca: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="A second CA certificate, for callers that are users of the cluster (PEM)."),
    ] = None
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            help="Allow other addresses than loopback without TLS, and ask for no token. Everybody who reaches the "
            "ports can then read and change the metadata and the points, and everybody on the network path can read "
            "the traffic.",
        ),
    ] = False
    allow_read: Annotated[
        _OptionalList,
        typer.Option(metavar="PATTERN", help="Names in certificates that may read everything.  [default: none]"),
    ] = None
    allow_execute: Annotated[
        _OptionalList,
        typer.Option(metavar="PATTERN", help="Names in certificates that may change metadata.  [default: none]"),
    ] = None
    allow_join: Annotated[
        _OptionalList,
        typer.Option(metavar="PATTERN", help="Names in certificates that may join as nodes.  [default: none]"),
    ] = None


@subcommand(app, "run", epilog=_EPILOG)
def run(session: CliSession, options: AgentOptions) -> None:
    """Run the agent of a database node.

    The agent joins the cluster, reports that the node is live, and serves the metadata to other processes.
    """
    from etcdmeta.agent.process import StandaloneAgent
    from etcdmeta.agent.process import run as run_process
    from etcdmeta.page import page_routes

    with logging_to_stderr(session):
        config = configure_agent(session, complete_options(session, options))
        adapt_suggested_commands(session, config)
        run_process(StandaloneAgent(config, routes=page_routes))


def logging_to_stderr(session: CliSession) -> AbstractContextManager[None]:
    """The log of an agent, in the format and with the level that the global options select."""
    from etcdmeta.agent.logs import logging_to

    level = logging.WARNING if session.quiet else logging.DEBUG if session.verbosity else logging.INFO
    log_format = session.settings.get("log-format") or "text"
    return logging_to(session.stderr, format=log_format, level=level, complete=session.complete_commands)


def adapt_suggested_commands(session: CliSession, config: AgentConfig) -> None:
    """Make the commands in the log and in errors work in another shell, unless the process runs on a terminal."""
    if not session.stderr.isatty():
        session.service_flags = select_service_flags(config, session.settings, session.environ)


def configure_agent(session: CliSession, options: AgentOptions) -> AgentConfig:
    """Combine the result of `complete_options` with the global settings. Raises ConfigurationInvalid."""
    from etcdmeta.agent import AgentConfig, Rules, ServerTls
    from etcdmeta.agent.config import REPAIR_SERVICE, parse_services
    from etcdmeta.model.labels import parse_labels

    settings = session.settings
    token_file = settings.get("token-file")  # It may be the agent's own, which does not exist before the start.
    endpoints, agents = _parse_sources(session, options.join or ())
    has_tls_files = settings.get("cacert") or settings.get("cert") or options.tls_client_ca
    if settings.endpoints.startswith("agents://") and not has_tls_files:
        raise ConfigurationInvalid(
            "agents:// asks for TLS, but no certificate is given",
            value=settings.endpoints,
            rule="an agent connects to other agents with TLS only if it has certificates for them",
            remedy="add --cacert, or --tls-client-ca",
        )
    password, password_file = (None, None) if options.delegate else session.choose_etcd_password()
    metrics_host, _, metrics_port = (options.metrics or "").rpartition(":")
    services = parse_services(options.services or "all")
    return AgentConfig(
        data_dir=Path(options.data_dir or ""),
        host=options.host or "",
        listen=options.listen or "127.0.0.1:8188",
        advertise=options.advertise,
        join=agents,
        endpoints=endpoints,
        cluster=settings.cluster,
        labels=parse_labels(options.label or ()),
        ttl=parse_seconds(options.ttl or "10s", "--ttl"),
        max_age=None if options.max_age is None else parse_seconds(options.max_age, "--max-age"),
        metrics_listen=f"{metrics_host or '127.0.0.1'}:{metrics_port}" if options.metrics else None,
        services=tuple(dict.fromkeys((*services, REPAIR_SERVICE))) if options.auto_repair else services,
        data_url=options.data_url,
        login_grace=_parse_login_grace(options.login_grace) if options.login_grace else None,
        database_check=options.database_check,
        delegate=options.delegate,
        tls=ServerTls.from_settings(options.tls_cert, options.tls_key, options.tls_client_ca, options.tls_user_ca),
        insecure=options.insecure,
        rules=Rules.parse(
            read=options.allow_read or (), execute=options.allow_execute or (), join=options.allow_join or ()
        ),
        user=None if options.delegate else settings.user,
        password=password,
        password_file=password_file,
        cacert=settings.get("cacert"),
        cert=settings.get("cert"),
        key=settings.get("key"),
        token_file=None if token_file is None else Path(token_file),
        timeout=settings.timeout or CONNECT_SECONDS,
        sync=settings.sync,
        reconnect_delay=parse_seconds(options.reconnect_delay or "1s", "--reconnect-delay"),
        weight=None if options.weight is None else parse_weight(options.weight),
        disk=Path(options.disk) if options.disk else None,
    )


def _parse_login_grace(text: str) -> float:
    """Unlike the other periods, this one can be 0 or endless."""
    from etcdmeta.model.durations import parse_typed_duration

    return math.inf if text.strip().upper() == "INF" else parse_typed_duration(text) / 1e9


def _refuse_flags_for_etcd(session: CliSession, options: AgentOptions) -> None:
    """Raise ConfigurationInvalid for a flag that has no effect with ``--delegate``.

    Variables and the configuration file are not checked, because other commands and agents share them.
    """
    given = {
        "--endpoints": "endpoints" in session.flags and not session.settings.uses_agents,
        "--user": "user" in session.flags,
        "--services": options.services not in (None, "none"),
        "--auto-repair": options.auto_repair,
    }
    for flag, is_given in given.items():
        if is_given:
            raise ConfigurationInvalid(
                f"{flag} has no effect with --delegate",
                value=flag,
                rule="an agent that delegates does not connect to etcd, and runs no services",
                remedy=f"leave out {flag} or --delegate",
            )


def complete_options(session: CliSession, options: AgentOptions) -> AgentOptions:
    """Take options that were not given as flags from the table ``[agent]`` of the configuration file.

    Raises ConfigurationInvalid if a required one is missing, or a flag has no effect.
    """
    if options.delegate:
        _refuse_flags_for_etcd(session, options)
    values = {key.replace("-", "_"): value for key, value in session.settings.file.agent.items()}
    options = replace(options, **{name: value for name, value in values.items() if not getattr(options, name)})
    for name, value in {"data-dir": options.data_dir, "host": options.host}.items():
        if not value:
            raise ConfigurationInvalid(
                f"--{name} is required",
                rule="an agent needs a data directory, and the address at which other nodes reach its database node",
                remedy=f"give --{name}, or set {name} in the table [agent] of the configuration file",
            )
    return options


def _parse_sources(session: CliSession, join: Sequence[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return (endpoints of etcd, addresses of agents). The default endpoint is used only if no agent is given."""
    agents = split_addresses(",".join(join))
    endpoints = session.settings.endpoints
    if session.settings.uses_agents:
        return (), (*agents, *split_addresses(endpoints.partition("://")[2]))
    if agents and session.settings["endpoints"].source == "default":
        return (), agents
    return split_addresses(endpoints), agents


def split_addresses(text: str) -> tuple[str, ...]:
    """Split a comma-separated list of addresses."""
    return tuple(part.strip() for part in text.split(",") if part.strip())
