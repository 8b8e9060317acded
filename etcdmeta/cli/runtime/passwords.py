"""Reads passwords: from the environment, from a private file, or from a prompt.

Passwords are never taken from the value of a flag, because other users can see it in the list of processes.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from getpass import getpass
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.reading import as_binary, expand_home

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


def find_etcd_password_file(settings: CliSettings, environ: Mapping[str, str]) -> Path | None:
    """Return the file that `find_etcd_password` reads, unless it answers only once, like a pipe."""
    name = settings.get("password-file")
    if settings.user is None or environ.get("ETCDMETA_PASSWORD") or name is None or name == "-":
        return None
    path = expand_home(name)
    return path if os.path.isfile(path) else None


def read_password_file(name: str, stdin: TextIO) -> str:
    """Return the first line of a file; "-" is standard input. Refuses files that strangers can read."""
    from etcdmeta.store.password_file import PasswordFile, read_password_line

    return read_password_line(as_binary(stdin), "standard input") if name == "-" else PasswordFile(name).read()


def _prompt_password(prompt: str) -> str:
    password = getpass(prompt)
    if not password:
        raise ConfigurationInvalid("the password is empty; nothing was changed")
    return password
