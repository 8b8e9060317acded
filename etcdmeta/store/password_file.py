"""A private file with a password in its first line. No error has anything of its content."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.quoting import quote_path
from etcdmeta.reading import expand_home, read_password
from etcdmeta.store.file_modes import KUBERNETES_REMEDY, access_of_strangers


class PasswordFile:
    """Links are followed at each `read`, because Kubernetes changes a secret by replacing one."""

    def __init__(self, file: str | Path) -> None:
        self.path = expand_home(file).absolute()

    def read(self) -> str:
        """Raises `ConfigurationInvalid`, also if strangers can read the file."""
        path = self.path
        with _naming_faults(str(path)), path.open("rb") as stream:
            status = os.fstat(stream.fileno())
            if stat.S_ISREG(status.st_mode) and access_of_strangers(status) & stat.S_IROTH:
                raise ConfigurationInvalid(
                    f"password file {path} can be read by other users (mode {stat.S_IMODE(status.st_mode):04o})",
                    value=str(path),
                    rule="only its owner and a group of this process may read it",
                    remedy=f"chmod 600 {quote_path(path)}; {KUBERNETES_REMEDY}",
                )
            return read_password_line(stream, str(path))


def find_password(password: str | None, file: str | Path | None) -> tuple[str | None, PasswordFile | None]:
    """The password of an etcd user, and its file if that can be read again. Raises `ConfigurationInvalid`."""
    if file is None:
        return password, None
    if password is not None:
        raise ConfigurationInvalid(
            "both a password and a password file were given",
            rule="the password of an etcd user has one source",
            remedy="leave out password, so that the file is read again when the password changes",
        )
    source = PasswordFile(file)
    return source.read(), source if source.path.is_file() else None


def read_password_line(stream: IO[bytes], source: str) -> str:
    """``source`` names the stream. Raises `ConfigurationInvalid`."""
    with _naming_faults(source):
        password = read_password(stream)
    if not password:
        raise ConfigurationInvalid(f"the first line of {source} is empty: no password", value=source)
    return password


@contextmanager
def _naming_faults(source: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigurationInvalid(f"cannot read password file {source}: {error.strerror}", value=source) from error
    except UnicodeDecodeError:
        raise ConfigurationInvalid(f"password file {source} is not UTF-8", value=source) from None
