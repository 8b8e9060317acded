"""`SharedSettings`: the variables and the configuration file, which a database node shares with other programs.

They may be meant for ``etcdctl``, for the command line, or for an agent on the same machine. So a node that has its
directory and its address as flags follows them where it can, and otherwise warns and starts without them.
"""

from __future__ import annotations

import io
import logging
import os
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TextIO

from etcdmeta.agent import AgentConfig
from etcdmeta.agent.config import parse_host_port
from etcdmeta.agent.datadir import SOURCES_FILE, find_agent_directory, find_identity
from etcdmeta.agent.sources import connect_agents, connect_etcd, load_sources
from etcdmeta.cli.commands.agent import AgentOptions
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.settings import DEFAULT_CLUSTER, DEFAULT_ENDPOINT, SETTING_NAMES, CliSettings, find_file
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError, WrongCluster
from etcdmeta.model.names import is_loopback
from etcdmeta.reading import MAX_SETTINGS_BYTES, expand_home, read_file, read_pem
from etcdmeta.records.keys import Keyspace

log = logging.getLogger("etcdmeta.agent")

_FILE = ("config",)
_CERTIFICATES = ("cacert", "cert", "key")
_USER = ("user", "password-file")
_CONNECTION = ("endpoints", "join", *_CERTIFICATES, *_USER)
_BELONG_TOGETHER = (_FILE, _CERTIFICATES, _USER, ("listen", "advertise"), ("metrics",))
"""A node follows all settings of a group, or none. These come first, because others depend on them."""
_PROTECTION = ("tls-", "allow-")
"""The beginnings of the settings that keep strangers from the node's ports. A node never starts without them."""
_CHOICE_OF_CLUSTER = ("cluster", "endpoints", "join")
"""A new node never starts without these, because it would stay in the wrong cluster for ever."""


class SharedSettings:
    """Chooses the settings of a session.

    ``given``: the node's flags. ``configure`` makes the configuration from the session's current settings.
    """

    def __init__(self, session: CliSession, given: AgentOptions, configure: Callable[[], AgentConfig]) -> None:
        self._session = session
        self._given = given
        self._configure = configure
        self._directory = find_agent_directory(Path(given.data_dir or ""))
        names_a_file = "config" in session.flags or "context" in session.flags
        self._may_ignore = bool(given.data_dir and given.host) and not names_a_file
        self._ignored: set[str] = set()
        self._problems: dict[tuple[str, ...], str] = {}

    def choose(self) -> None:
        """Leaves out the settings that would keep the node from starting."""
        if not self._may_ignore:
            return
        if _is_in_background(self._session.stdin):
            self._session.stdin = io.StringIO()  # A question for a password would suspend the process.
        if not self._try(set()):
            return
        groups = self._find_optional_groups()
        ignored = {name for group in groups for name in group}
        if self._try(ignored):
            ignored = set()  # They are not the cause, so the start reports what is.
        else:
            for group in groups:
                if problem := self._try(ignored - set(group)):
                    self._problems[group] = problem
                else:
                    ignored -= set(group)
        self._use(ignored)

    def return_to_default_etcd(self, error: EtcdMetaError) -> bool:
        """Leaves out the settings that have led to another etcd than the node's own, if that is the default one.

        Returns whether the node should start again.
        """
        if not self._may_ignore or "endpoints" in self._ignored or "endpoints" in self._session.flags:
            return False
        last = load_sources(self._directory / SOURCES_FILE)
        if self._given.join or last is None or last.etcd != (DEFAULT_ENDPOINT,):
            return False
        self._problems = {_CONNECTION: error.message}
        self._use(self._ignored | set(_CONNECTION))
        return any(name in self._session.settings.ignored for name in _CONNECTION)

    def log_ignored(self) -> None:
        """Names the settings and their sources, but no value, because one may contain a password."""
        sources = self._session.settings.ignored
        for group, problem in self._problems.items():
            names = ", ".join(f"{name} ({sources[name]})" for name in group if name in sources)
            log.warning("starting without the setting %s: %s", names, problem)

    def _find_optional_groups(self) -> list[tuple[str, ...]]:
        binding = _PROTECTION if self._has_joined() else (*_PROTECTION, *_CHOICE_OF_CLUSTER)
        grouped = {name for group in _BELONG_TOGETHER for name in group}
        others = [(name,) for name in SETTING_NAMES if name not in grouped and not name.startswith(binding)]
        groups = [*_BELONG_TOGETHER, *others]
        if self._given.tls_cert or self._may_file_have(binding):
            groups.remove(_FILE)
        return groups

    def _may_file_have(self, binding: tuple[str, ...]) -> bool:
        """Searches the text, because the file may be invalid. Zeros are what UTF-16 adds to ASCII."""
        try:
            path = find_file(self._session.flags, self._session.environ).value
            content = b"" if path is None else read_file(expand_home(path), MAX_SETTINGS_BYTES)
        except OSError:
            # The file may have anything. Only a member of a cluster that no other machine reaches can do without it.
            return not (self._has_joined() and self._is_on_loopback())
        text = content.replace(b"\0", b"").decode(errors="replace")
        return re.search(rf"(?m)^[^#\n]*\b(?:{'|'.join(binding)})", text) is not None

    def _has_joined(self) -> bool:
        return self._find_own_cluster() is not None

    def _find_own_cluster(self) -> str | None:
        """None for a new node, and for a damaged identity, which the start reports."""
        try:
            identity = find_identity(self._directory)
        except (ConfigurationInvalid, OSError):
            return None
        return None if identity is None else identity.cluster

    def _is_on_loopback(self) -> bool:
        host, _, _ = (self._given.host or "").rpartition(":")
        return is_loopback(host.strip("[]"))

    def _use(self, ignored: set[str]) -> None:
        self._ignored = ignored
        self._session.settings = CliSettings(self._session.flags, self._session.environ, ignored)

    def _try(self, ignored: set[str]) -> str:
        """Returns why the node could not start with all other settings, or "". It contacts no other process."""
        try:
            self._use(ignored)
            with _without_warnings():
                config = self._configure()
            self._check_cluster(config)
            self._check_password_is_protected(config)
            self._check_ports(config)
            _check_connections(config)
        except EtcdMetaError as error:
            return error.message
        except OSError as error:
            return str(error)
        return ""

    def _check_cluster(self, config: AgentConfig) -> None:
        Keyspace(config.cluster)  # checks the name
        if config.cluster != DEFAULT_CLUSTER and self._find_own_cluster() == DEFAULT_CLUSTER:
            raise WrongCluster(f"the node belongs to cluster {DEFAULT_CLUSTER!r}, not {config.cluster!r}")

    def _check_password_is_protected(self, config: AgentConfig) -> None:
        lacks_certificates = any(name in self._session.settings.ignored for name in _CERTIFICATES)
        if config.user and lacks_certificates:
            raise ConfigurationInvalid("the certificates are left out, so the password might be sent without TLS")

    def _check_ports(self, config: AgentConfig) -> None:
        """Checks those of the file. The start reports a port of a flag, with a remedy."""
        in_file = self._session.settings.file.agent
        if "listen" in in_file and not self._given.listen:
            _check_port(config.listen)
        if "metrics" in in_file and not self._given.metrics and config.metrics_listen:
            _check_port(config.metrics_listen)


def _check_port(address: str) -> None:
    host, port = parse_host_port(address)
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except (OSError, TypeError) as error:  # the second one for a name that cannot be encoded
        number = getattr(error, "errno", None) or 0
        why = os.strerror(number) if number > 0 else "unknown host"
        raise ConfigurationInvalid(f"cannot listen at {address}: {why}") from error


def _check_connections(config: AgentConfig) -> None:
    """Creating a client checks its addresses. Only its first call would connect, and read the certificates."""
    for path in filter(None, (config.cacert, config.cert, config.key)):
        read_pem(path)
    if config.endpoints and not config.delegate:
        connect_etcd(config, config.endpoints).close()
    if config.join:
        connect_agents(config, config.join).close()


def _is_in_background(terminal: TextIO) -> bool:
    with suppress(OSError):
        return terminal.isatty() and os.tcgetpgrp(terminal.fileno()) != os.getpgrp()
    return False


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Each trial would repeat the warnings of the start, before the log has its format."""
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
