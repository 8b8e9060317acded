"""The connection flags for the commands that an agent or a node suggests in its log and in its errors.

Other commands simply repeat their flags, because the next command runs in the same shell. A service has its own
directory, variables and credentials, and the operator who reads its log has none of them.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from etcdmeta.cli.runtime.settings import CliSettings, Setting
from etcdmeta.model.node_token import TOKEN_FILE
from etcdmeta.report.printed_commands import OWN_TOKEN_FILE

if TYPE_CHECKING:
    from etcdmeta.agent import AgentConfig

_CREDENTIAL_FILES = ("cacert", "cert", "key", "token-file")
_PATHS = ("config", *_CREDENTIAL_FILES)


def select_service_flags(config: AgentConfig, settings: CliSettings, environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the flags that lead to the service's cluster from any shell on its machine.

    If only the service can use its credentials, the flags have none, so that the operator's own settings supply them.
    """
    location = _select_location(config, settings)
    if _has_private_password(settings, environ) or _has_private_files(settings, environ):
        return location
    flags = _select_credentials(settings) | location
    if config.requires_token and config.token_file is None and config.data_dir is not None:
        flags[OWN_TOKEN_FILE] = os.path.abspath(config.data_dir / TOKEN_FILE)
    return flags


def _select_location(config: AgentConfig, settings: CliSettings) -> dict[str, Any]:
    flags: dict[str, Any] = {"no_sync": not settings.sync}
    if settings["endpoints"].source != "default":
        flags["endpoints"] = settings.endpoints
    elif config.join:
        flags["endpoints"] = f"agent://{','.join(config.join)}"
    if settings["cluster"].source != "default":
        flags["cluster"] = settings.cluster
    return flags


def _has_private_password(settings: CliSettings, environ: Mapping[str, str]) -> bool:
    """Whether the service has a password that another process cannot find.

    No flag can pass a password on, so another process finds it only through the configuration file.
    """
    is_from_file = _is_from_file(settings["password-file"], settings) and not environ.get("ETCDMETA_PASSWORD")
    return settings.user is not None and not is_from_file


def _has_private_files(settings: CliSettings, environ: Mapping[str, str]) -> bool:
    """Whether the service's certificates or token are copies that systemd deletes when the service ends."""
    directory = environ.get("CREDENTIALS_DIRECTORY")
    if not directory:
        return False
    files = filter(None, map(settings.get, _CREDENTIAL_FILES))
    return any(Path(file).is_relative_to(directory) for file in files)


def _select_credentials(settings: CliSettings) -> dict[str, str]:
    """The configuration file, and the settings that override it."""
    file = settings.file
    candidates = [file.path, file.context, *(settings[name] for name in ("user", *_CREDENTIAL_FILES))]
    return {
        setting.name.replace("-", "_"): os.path.abspath(setting.value) if setting.name in _PATHS else setting.value
        for setting in candidates
        if setting.value and setting.value != os.devnull and not _is_from_file(setting, settings)
    }


def _is_from_file(setting: Setting, settings: CliSettings) -> bool:
    return settings.file.settings.get(setting.name) == setting
