"""The list of commands, with the module and the one-line help of each.

``etcdmeta --help`` prints this list without importing any command, because the commands import gRPC and pydantic.
To add a command: write its module, which binds the command to ``app``, and add it to one of the `HELP_SECTIONS`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from itertools import product
from types import MappingProxyType
from typing import Any, Final, NamedTuple

COMPLETE_VARIABLE = "_ETCDMETA_COMPLETE"
OUTPUT_FORMATS = ("table", "wide", "json", "jsonl", "yaml", "csv", "tsv", "name")
LOG_FORMATS = ("text", "json")


class TopLevelCommand(NamedTuple):
    """A command such as ``health``, or a group of subcommands such as ``node``.

    The first of ``modules`` defines its typer application as ``app``. The others add subcommands to it when they are
    imported. By default there is one module, with the name of the command.
    """

    name: str
    help: str
    modules: tuple[str, ...] = ()

    def load(self, until: str = "") -> Any:
        """Import the modules, and return the typer application. Stops as soon as it has the subcommand ``until``."""
        first, *others = self.modules or (self.name,)
        app = import_module(f"etcdmeta.cli.commands.{first}").app
        for module in others:
            if not any(command.name == until for command in app.registered_commands):
                import_module(f"etcdmeta.cli.commands.{module}")
        return app


_EVERY_DAY: Final = (
    TopLevelCommand("health", "Check etcd, the local cache and the nodes."),
    TopLevelCommand(
        "shard",
        "Shards and their owners: what is wrong, and how to fix it.",
        ("shard", "shard_explain", "shard_map", "shard_owners", "shard_verify"),
    ),
    TopLevelCommand(
        "node",
        "Database nodes: join, label, drain, replace, remove, test.",
        ("node", "node_drain", "node_maintenance", "node_test"),
    ),
    TopLevelCommand("plan", "Plans: sets of shard moves between nodes."),
    TopLevelCommand("history", "Show who changed what, and when."),
)
_DATABASES: Final = (
    TopLevelCommand("db", "Databases."),
    TopLevelCommand("rp", "Retention policies: how long data is kept, in how many copies."),
    TopLevelCommand("group", "Shard groups: the time ranges that a policy is divided into."),
    TopLevelCommand("user", "Database users, their passwords and privileges."),
    TopLevelCommand("cq", "Continuous queries: only stored; the database must run them."),
    TopLevelCommand("sub", "Subscriptions."),
    TopLevelCommand("record", "Custom records: JSON that programs keep in the metadata."),
    TopLevelCommand("query", "Execute InfluxQL statements about metadata."),
)
_RUNNING: Final = (
    TopLevelCommand(
        "cluster",
        "The cluster itself: create it, show it, block changes to it.",
        ("cluster", "recover", "cluster_hold"),
    ),
    TopLevelCommand("agent", "The agent that runs beside each database node.", ("agent", "agent_status")),
    TopLevelCommand("job", "Jobs that the nodes' program runs regularly: list, pause."),
    TopLevelCommand("check", "Health for monitoring systems: one line, exit codes 0–3."),
    TopLevelCommand("watch", "Print changes to the metadata as they happen."),
)
_FILES: Final = (
    TopLevelCommand("backup", "Back up the metadata of the cluster to one file."),
    TopLevelCommand("restore", "Restore a backup into an emptied etcd, or as a copy."),
    TopLevelCommand("export", "Write the metadata to a file, for InfluxDB or as JSON."),
    TopLevelCommand("import", "Import metadata from InfluxDB, an export or a backup.", ("import_",)),
)
_LEARNING: Final = (
    TopLevelCommand("help", "Read the manual. Begin with: etcdmeta help tutorial"),
    TopLevelCommand("demo", "Show a typical day: nodes join, one crashes, shards move."),
    TopLevelCommand("etcd", "Run an etcd for trying things out. Not for production."),
    TopLevelCommand("config", "Show the settings and where each one comes from; test them."),
    TopLevelCommand("completion", "Print a completion script for your shell."),
    TopLevelCommand("version", "Print the versions of etcdmeta, Python and etcd."),
)

HELP_SECTIONS: Final[Mapping[str, tuple[TopLevelCommand, ...]]] = MappingProxyType(
    {
        "Everyday commands": _EVERY_DAY,
        "Databases and users": _DATABASES,
        "Running and monitoring a cluster": _RUNNING,
        "Backups, export and import": _FILES,
        "Learning and setting up": _LEARNING,
    }
)
"""The headings of ``etcdmeta --help`` in their order, each with its commands."""

COMMANDS: tuple[TopLevelCommand, ...] = tuple(command for section in HELP_SECTIONS.values() for command in section)

COMMAND_SUGGESTIONS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "plan replace": "node replace",
        "plan repair": "shard repair",
        "plan drain": "node drain",
        "plan cancel": "plan abort",
        "plan stop": "plan pause",
        "plan resume": "plan apply",
        "plan run": "plan apply",
        "node decommission": "node drain",
        "node maintenance": "node start-maintenance",
        "node repair": "shard repair",
        "node status": "node list",
        "node add": "node join",
        "shard list": "shard status",
        "shard replace": "node replace",
        "shard kill": "shard cancel",
        "agent list": "agent status",
        "job status": "job list",
        "job stop": "job pause",
        "job suspend": "job pause",
        "db delete": "db drop",
        "record get": "record show",
        "record create": "record set",
        "record drop": "record delete",
        "recover": "cluster recover",
        "show grants": "user grants",
        "set password": "user passwd",
        "grant": "user grant",
        "revoke": "user revoke",
        "status": "shard status",
        "show": "node list",
        "show-shards": "shard status -o wide",
        "copy-shard": "shard copy",
        "copy-shard-status": "shard status --copying",
        "kill-copy-shard": "shard cancel",
        "remove-shard": "shard remove-owner",
        "truncate-shards": "group truncate",
        "add-data": "node join",
        "remove-data": "node remove",
        "update-data": "node replace",
    }
)
"""Commands that do not exist but that people type, from ``influxd-ctl`` or from another group → what to use instead."""

_NOUNS: Final = {
    "db": "dbs?|databases?",
    "rp": "rps?|(retention )?polic(y|ies)",
    "group": "(shard )?groups?",
    "shard": "shards?",
    "cq": "cqs?|continuous quer(y|ies)",
    "sub": "subs?|subscriptions?",
    "record": "(custom )?records?",
    "user": "users?",
    "node": "nodes?|servers",
    "plan": "plans?",
    "agent": "agents?",
    "job": "jobs?",
    "cluster": "cluster",
    "config": "config",
}
"""Group of commands → a pattern of the words for it, in InfluxQL and in plain English."""


def translate_command(words: Sequence[str]) -> Iterator[tuple[str, Sequence[str]]]:
    """Yield the commands that the words may mean, the most likely first, each with the words that are left.

    Understands `COMMAND_SUGGESTIONS`, and verb and noun in either order: ``create database x``, ``SHOW USERS``,
    ``nodes``. The caller checks whether the command exists.
    """
    for length in range(min(3, len(words)), 0, -1):
        head, rest = [word.lower() for word in words[:length]], words[length:]
        suggestion = COMMAND_SUGGESTIONS.get(" ".join(head))
        if suggestion and not (head == ["show"] and rest):  # SHOW MEASUREMENTS does not ask for the nodes
            yield suggestion, rest
        readings = [(head[0], head[1:]), (head[-1], head[:-1]), *([] if rest else [("list", head)])]
        for (verb, noun), (group, pattern) in product(readings, _NOUNS.items()):
            if re.fullmatch(pattern, " ".join(noun)):
                lists = verb in ("show", "get") and noun[-1].endswith("s")
                command = f"{group} {'list' if lists else verb}"
                yield COMMAND_SUGGESTIONS.get(command, command), rest
