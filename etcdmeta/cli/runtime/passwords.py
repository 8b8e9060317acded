"""Reads passwords: from the environment, from a private file, or from a prompt.

Passwords are never taken from the value of a flag, because other users can see it in the list of processes.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Mapping
from functools import partial
from getpass import getpass
from typing import TYPE_CHECKING, TextIO

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.quoting import quote_path
from etcdmeta.reading import as_binary, expand_home, read_password

if TYPE_CHECKING:
    from etcdmeta.cli.runtime.settings import CliSettings


def find_etcd_password(
    settings: CliSettings, environ: Mapping[str, str], stdin: TextIO, *, can_prompt: bool
) -> tuple[str, Callable[[], str]] | None:
    """Return where the password of the etcd user comes from, and a function that reads it.

    None if no user is set, or if there is no password. ETCDCTL_USER and ETCDMETA_USER may contain ``name:password``.
    That password is used only if the user name comes from the same variable, so that the password of one user is never
    sent with the name of another.
    """
    user, file = settings["user"], settings["password-file"]
    if user.value is None:
        return None
    if environ.get("ETCDMETA_PASSWORD"):
        return "ETCDMETA_PASSWORD", lambda: environ["ETCDMETA_PASSWORD"]
    if file.value is not None:
        return f"{file.value} ({file.source})", partial(read_password_file, file.value, stdin)
    _, colon, password = user.value.partition(":")
    if colon and not user.source.startswith("flag"):
        return user.source, lambda: password
    if environ.get("ETCDCTL_PASSWORD"):
        return "ETCDCTL_PASSWORD", lambda: environ["ETCDCTL_PASSWORD"]
    return ("prompt", partial(_prompt_password, f"Password of etcd user {settings.user}: ")) if can_prompt else None


def read_user_password(
    file: str | None, environ: Mapping[str, str], stdin: TextIO, *, can_prompt: bool, repeat: bool
) -> str:
    """Return the password of a database user.

    It is read from ``file`` ("-" is standard input), else from ETCDMETA_USER_PASSWORD, else from a prompt, which asks
    twice if ``repeat`` is set.
    """
    if file is not None:
        return read_password_file(file, stdin)
    if environ.get("ETCDMETA_USER_PASSWORD"):
        return environ["ETCDMETA_USER_PASSWORD"]
    if not can_prompt:
        raise ConfigurationInvalid(
            "no password given",
            remedy="use --password-file FILE (- for standard input) or ETCDMETA_USER_PASSWORD",
        )
    password = _prompt_password("Password: ")
    if repeat and _prompt_password("Repeat the password: ") != password:
        raise ConfigurationInvalid("the two passwords differ; nothing was changed")
    return password


def read_password_file(name: str, stdin: TextIO) -> str:
    """Return the first line of a file; "-" is standard input. Refuses files that strangers can read."""
    from etcdmeta.store.file_modes import KUBERNETES_REMEDY, access_of_strangers

    path = expand_home(name)
    try:
        if name == "-":
            return _require_password(read_password(as_binary(stdin)), "standard input")
        with path.open("rb") as stream:
            status = os.fstat(stream.fileno())
            mode = status.st_mode
            if stat.S_ISREG(mode) and access_of_strangers(status) & stat.S_IROTH:
                raise ConfigurationInvalid(
                    f"password file {path} can be read by other users (mode {stat.S_IMODE(mode):04o})",
                    value=str(path),
                    rule="only its owner and a group of this process may read it",
                    remedy=f"chmod 600 {quote_path(path)}; {KUBERNETES_REMEDY}",
                )
            return _require_password(read_password(stream), str(path))
    except OSError as error:
        raise ConfigurationInvalid(f"cannot read password file {path}: {error.strerror}", value=str(path)) from error
    except UnicodeDecodeError as error:
        raise ConfigurationInvalid(f"password file {path} is not UTF-8", value=str(path)) from error


def _require_password(password: str, source: str) -> str:
    if not password:
        raise ConfigurationInvalid(f"the first line of {source} is empty: no password", value=source)
    return password


def _prompt_password(prompt: str) -> str:
    password = getpass(prompt)
    if not password:
        raise ConfigurationInvalid("the password is empty; nothing was changed")
    return password
