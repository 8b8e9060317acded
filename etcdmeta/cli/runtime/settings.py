"""The settings of the command line, where each value comes from, and the configuration file.

The first source that has a value is used: flag, ``ETCDMETA_*``, ``ETCDCTL_*``, configuration file, default. If
``etcdctl`` works in a shell, etcdmeta therefore works there, too. ``etcdmeta help configuration`` has an example of the
file.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path
from typing import Any, NamedTuple

from etcdmeta.cli.runtime.standard_streams import refuse_stream
from etcdmeta.cli.tree import LOG_FORMATS, OUTPUT_FORMATS
from etcdmeta.errors import ConfigurationInvalid, InvalidDuration
from etcdmeta.model.node_token import refuse_token_as_file
from etcdmeta.reading import MAX_SETTINGS_BYTES, expand_home, parse_toml, read_text
from etcdmeta.report.printed_commands import without_password


class Setting(NamedTuple):
    """A value and its source, such as ``ETCDCTL_ENDPOINTS`` or ``flag --endpoints``. None if it is not set."""

    name: str
    value: str | None = None
    source: str = "not set"


class _SettingSpec(NamedTuple):
    """``etcdctl``: whether the setting is also read from the variable of etcdctl.

    ``is_list``: the configuration file may contain a list instead of a string. ``is_number``: or a number.
    """

    name: str
    default: str | None = None
    etcdctl: bool = False
    is_path: bool = False
    is_list: bool = False
    is_number: bool = False
    choices: tuple[str, ...] = ()


_BOOLEAN = ("true", "false")
_SETTING_SPECS = (
    _SettingSpec("endpoints", default="localhost:2379", etcdctl=True, is_list=True),
    _SettingSpec("no-sync", default="false", choices=_BOOLEAN),
    _SettingSpec("cluster", default="default"),
    _SettingSpec("user", etcdctl=True),
    _SettingSpec("password-file", is_path=True),
    _SettingSpec("cacert", etcdctl=True, is_path=True),
    _SettingSpec("cert", etcdctl=True, is_path=True),
    _SettingSpec("key", etcdctl=True, is_path=True),
    _SettingSpec("token-file", is_path=True),
    _SettingSpec("timeout"),
    _SettingSpec("output", default="table", choices=OUTPUT_FORMATS),
    _SettingSpec("log-format", default="text", choices=LOG_FORMATS),
)

_AGENT_SPECS = (
    *(_SettingSpec(name, is_path=True) for name in ("data-dir", "disk")),
    *(_SettingSpec(name, is_path=True) for name in ("tls-cert", "tls-key", "tls-client-ca", "tls-user-ca")),
    *(_SettingSpec(name) for name in ("host", "listen", "advertise", "ttl", "max-age", "metrics", "services")),
    _SettingSpec("reconnect-delay"),
    _SettingSpec("data-url"),
    _SettingSpec("login-grace"),
    _SettingSpec("database-check"),
    _SettingSpec("weight", is_number=True),
    *(_SettingSpec(name, is_list=True) for name in ("join", "label", "allow-read", "allow-execute", "allow-join")),
)
"""The table ``[agent]``: options of ``etcdmeta agent run`` that are not given as flags.

It describes one machine, so it does not belong to a context. ``--insecure`` and ``--delegate`` can only be given as
flags, so that they are visible where the agent is started.
"""


class CliSettings:
    """All settings of one run, read once. Passwords are not among them: see `etcdmeta.cli.runtime.passwords`."""

    def __init__(self, flags: Mapping[str, Any], environ: Mapping[str, str]) -> None:
        """Raises ConfigurationInvalid for a file, a context or a value that cannot be used."""
        context = _find_given(_SettingSpec("context"), flags, environ)
        self.file = _load_file(_find_file(flags, environ), context, environ)
        self._settings = {spec.name: self._resolve(spec, flags, environ) for spec in _SETTING_SPECS}
        self._refuse_password_in_flag()
        refuse_token_as_file(Path(self.get("token-file") or "").name)
        if (self.get("cert") is None) != (self.get("key") is None):
            raise ConfigurationInvalid(
                "only one of client certificate and private key is set",
                value=self.describe("cert", "key"),
                rule="TLS needs both",
                remedy="set both --cert and --key",
            )

    def __iter__(self) -> Iterator[Setting]:
        return iter(self._settings.values())

    def __getitem__(self, name: str) -> Setting:
        return self._settings[name]

    def get(self, name: str) -> str | None:
        """Return the value of a setting without its source."""
        return self._settings[name].value

    @property
    def endpoints(self) -> str:
        """Comma-separated, as given."""
        return self.get("endpoints") or ""

    @property
    def uses_agents(self) -> bool:
        """Whether the endpoints are agents, without or with TLS, instead of members of etcd."""
        return self.endpoints.startswith(("agent://", "agents://"))

    @property
    def sync(self) -> bool:
        """Whether to follow etcd's member list."""
        return self.get("no-sync") == "false"

    @property
    def cluster(self) -> str:
        """The name of the cluster. Its keys in etcd begin with ``/etcdmeta/NAME/``."""
        return self.get("cluster") or ""

    @property
    def user(self) -> str | None:
        """The etcd user name, without the password that a variable may contain after a colon."""
        user = self.get("user")
        return user.partition(":")[0] if user is not None else None

    @property
    def timeout(self) -> float | None:
        """Seconds that the whole command may take; None: no limit."""
        setting = self["timeout"]
        return None if setting.value is None else parse_seconds(setting.value, f"timeout ({setting.source})")

    def describe(self, *names: str) -> str:
        """Return the settings that have a value, for error messages: ``endpoints a:1,b:1 (ETCDCTL_ENDPOINTS), …``."""
        settings = (self._settings[name] for name in names)
        return ", ".join(f"{s.name} {self.display_value(s)} ({s.source})" for s in settings if s.value is not None)

    def display_value(self, setting: Setting) -> str | None:
        """Return the value without any password."""
        return setting.value and without_password(setting.name, setting.value)

    def _resolve(self, spec: _SettingSpec, flags: Mapping[str, Any], environ: Mapping[str, str]) -> Setting:
        setting = _find_given(spec, flags, environ)
        if setting.value is None:
            setting = self.file.settings.get(spec.name, setting)
        if setting.value is None and spec.default:
            setting = Setting(spec.name, spec.default, "default")
        if spec.choices and setting.value not in spec.choices:
            raise ConfigurationInvalid(
                f"invalid value for {spec.name}: {setting.value!r} ({setting.source})",
                value=setting.value,
                rule=f"one of: {', '.join(spec.choices)}",
            )
        return setting

    def _refuse_password_in_flag(self) -> None:
        user = self["user"]
        if user.source.startswith("flag") and user.value is not None and ":" in user.value:
            raise ConfigurationInvalid(
                "--user contains a password after the colon",
                value=self.user,
                rule="a password in a flag is visible to everybody who can list processes",
                remedy="set ETCDMETA_PASSWORD or the setting password-file, or enter it when asked",
            )


def parse_seconds(text: str, what: str) -> float:
    """Parse a duration such as 30s. ``what`` names the option. Raises ConfigurationInvalid, InvalidDuration."""
    from etcdmeta.model.durations import Duration

    if text.isdigit():
        raise ConfigurationInvalid(f"{what}: {text!r} has no unit", value=text, remedy=f"write {text}s")
    try:
        seconds = Duration.parse(text) / 1e9
    except InvalidDuration as error:
        error.message = f"{what}: {error.message}"
        raise
    if seconds <= 0:
        raise ConfigurationInvalid(
            f"{what}: {text!r} is not greater than 0", value=text, remedy="leave it out to get the default"
        )
    return seconds


def _find_given(spec: _SettingSpec, flags: Mapping[str, Any], environ: Mapping[str, str]) -> Setting:
    """Return the setting from a flag or from the environment. Empty values count as not set."""
    identifier = spec.name.replace("-", "_")
    candidates = [(f"flag --{spec.name}", flags.get(identifier))]
    for program in ("ETCDMETA", "ETCDCTL") if spec.etcdctl else ("ETCDMETA",):
        variable = f"{program}_{identifier.upper()}"
        candidates.append((variable, environ.get(variable)))
    for source, value in candidates:
        if value is True:
            return Setting(spec.name, "true", source)
        if value:
            if spec.name == "config" or (spec.is_path and spec.name != "password-file"):
                refuse_stream(value, source)
            return Setting(spec.name, str(expand_home(value)) if spec.is_path else value, source)
    return Setting(spec.name)


# --- The configuration file. Top-level keys apply to every context; each context has a table, as in kubectl.

SYSTEM_FILE = Path("/etc/etcdmeta/config.toml")


@dataclass(frozen=True, slots=True)
class ConfigFile:
    """The configuration file as it applies to the selected context; empty if there is no file.

    ``path`` and ``context``: which file and context were selected, and by what. ``agent``: the table ``[agent]``.
    """

    path: Setting
    context: Setting
    settings: Mapping[str, Setting] = field(default_factory=dict)
    agent: Mapping[str, Any] = field(default_factory=dict)


def _find_file(flags: Mapping[str, Any], environ: Mapping[str, str]) -> Setting:
    """Return the path of the given configuration file, or of the first of the default files that exists."""
    given = _find_given(_SettingSpec("config"), flags, environ)
    if given.value is not None:
        return given
    existing = next((file for file in (_find_user_file(environ), SYSTEM_FILE) if file.exists()), None)
    return Setting("config", None, "no file") if existing is None else Setting("config", str(existing), "default path")


def _find_user_file(environ: Mapping[str, str]) -> Path:
    home = environ.get("XDG_CONFIG_HOME") or Path(environ.get("HOME") or "~", ".config")
    return expand_home(home) / "etcdmeta" / "config.toml"


def _load_file(path: Setting, context: Setting, environ: Mapping[str, str]) -> ConfigFile:
    """Raises ConfigurationInvalid if the file or the context does not exist, or if the file is invalid."""
    if path.value is None:
        if context.value is not None:
            raise ConfigurationInvalid(
                f"there is no context {context.value!r} ({context.source}), because there is no configuration file",
                value=context.value,
                remedy=f"name a file with --config, or create {_find_user_file(environ)}",
            )
        return ConfigFile(path, context)
    file = expand_home(path.value)
    document = _read_toml(file, path.source)
    tables, agent = document.pop("contexts", {}), document.pop("agent", {})
    current = document.pop("current-context", None)
    if not isinstance(agent, dict):
        raise ConfigurationInvalid(f"{file}: agent is not a table", remedy="write [agent]")
    if not isinstance(tables, dict) or not all(isinstance(table, dict) for table in tables.values()):
        raise ConfigurationInvalid(f"{file}: contexts is not a table of tables", remedy="write [contexts.NAME]")
    other_keys = ("contexts", "current-context", "agent")
    settings = _parse_settings(document, file, f"{file}", also=other_keys)
    contexts = {name: _parse_settings(table, file, f"{file}, context {name}") for name, table in tables.items()}
    if context.value is None and current is not None:
        context = Setting("context", str(current), f"{file}, current-context")
    if context.value is not None:
        if context.value not in contexts:
            raise ConfigurationInvalid(
                f"context {context.value!r} ({context.source}) is not in {file}",
                value=context.value,
                rule=f"contexts in this file: {', '.join(contexts) or 'none'}",
                remedy="choose one with --context",
            )
        settings |= contexts[context.value]
    return ConfigFile(path, context, settings, _parse_table(agent, _AGENT_SPECS, file, f"{file}, table agent"))


def _read_toml(path: Path, source: str) -> dict[str, Any]:
    try:
        with path.open("rb") as stream:
            return parse_toml(read_text(stream, MAX_SETTINGS_BYTES))
    except OSError as error:
        raise ConfigurationInvalid(
            f"cannot read {path} ({source}): {error.strerror}", value=str(path), remedy="name another with --config"
        ) from error
    except ValueError as error:
        raise ConfigurationInvalid(f"{path} is not valid TOML: {error}", value=str(path)) from error


def _parse_settings(
    table: Mapping[str, Any], file: Path, location: str, also: tuple[str, ...] = ()
) -> dict[str, Setting]:
    values = _parse_table(table, _SETTING_SPECS, file, location, also)
    return {
        name: Setting(name, value if isinstance(value, str) else ",".join(value), location)
        for name, value in values.items()
    }


def _parse_table(
    table: Mapping[str, Any], specs: tuple[_SettingSpec, ...], file: Path, location: str, also: tuple[str, ...] = ()
) -> dict[str, Any]:
    """Check the keys and values of a table. Returns lists of strings for settings that may be lists, else strings.

    Relative paths are relative to the file. ``also``: further keys to suggest for a misspelled one.
    """
    known = {spec.name: spec for spec in specs}
    values: dict[str, Any] = {}
    for key, value in table.items():
        if key == "password":
            raise ConfigurationInvalid(
                f"{location} contains a password",
                rule="a password must be in a file of its own that strangers cannot read",
                remedy="write it to such a file, and set password-file to its path",
            )
        if key not in known:
            similar = get_close_matches(key, [*known, *also], n=1)
            raise ConfigurationInvalid(
                f"{location}: unknown key {key!r}",
                value=key,
                rule=f"--{key} can only be given as a flag" if key in ("insecure", "delegate") else None,
                remedy=f"did you mean {similar[0]}?" if similar else f"known keys: {', '.join(known)}",
            )
        spec = known[key]
        if spec.choices == _BOOLEAN and isinstance(value, bool):
            values[key] = str(value).lower()
            continue
        if spec.is_number and type(value) in (int, float):
            values[key] = str(value)
            continue
        is_list = isinstance(value, list) and all(isinstance(item, str) for item in value)
        if not isinstance(value, str) and not (spec.is_list and is_list):
            kind = "neither a string nor a list of strings" if spec.is_list else "not a string"
            if spec.is_number:
                kind = "not a number"
            raise ConfigurationInvalid(f"{location}: {key} is {kind}", value=value, remedy=f'write {key} = "…"')
        if "\0" in value:
            raise ConfigurationInvalid(f"{location}: {key} contains the character U+0000", value=key)
        if spec.is_path:
            refuse_stream(value, f"{location}: {key}")
            values[key] = str(file.parent / expand_home(value))
        else:
            values[key] = [value] if spec.is_list and isinstance(value, str) else value
    return values
