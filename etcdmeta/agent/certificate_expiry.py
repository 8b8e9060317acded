"""When the certificates that an agent uses expire, for its metrics and its liveness record."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

from etcdmeta.consensus.channels import file_stamps
from etcdmeta.consensus.tls_files import load_authority, load_certificate
from etcdmeta.model.certificates import FirstEnd, find_ends, find_first_end
from etcdmeta.threads import run_in_thread


class CertificateEnds:
    """Follows the files of ``--cert``, ``--key`` and ``--cacert``, and parses them only when they change. Thread-safe.

    A connection keeps its certificate until a call fails, and then reads the files again. So a renewed file counts at
    once. But while the files cannot be used, only the old connections work, and their certificates count.

    ``served``: returns the ends of the certificates of the agent's ports, by setting.
    """

    def __init__(
        self, cacert: str | None, cert: str | None, key: str | None, served: Callable[[], Mapping[str, int]]
    ) -> None:
        self.first = FirstEnd()
        """As of the last `look`. The heartbeat reads this, because it must not wait for a disk."""
        self._files = (cacert, cert, key)
        self._served = served
        self._lock = threading.Lock()
        self._stamps: tuple[tuple[int, int], ...] = ()
        self._of_client: Mapping[str, int] = {}

    def look(self) -> dict[str, int]:
        """Returns the ends by setting, in nanoseconds since 1970."""
        with self._lock:
            stamps = file_stamps(*self._files)
            if stamps != self._stamps and (loaded := _load_ends(*self._files)):
                self._stamps, self._of_client = stamps, loaded
            ends = {**self._served(), **self._of_client}
            self.first = find_first_end(ends)
            return ends

    async def follow(self, interval: float) -> None:
        """Keeps `first` current, until it is cancelled."""
        while True:
            await run_in_thread(self.look)
            await asyncio.sleep(interval)


def _load_ends(cacert: str | None, cert: str | None, key: str | None) -> dict[str, int]:
    """Empty if the files cannot be used. The connection that needs them reports that."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # It never connects, and must load whatever gRPC accepts.
    try:
        chain = load_certificate(context, Path(cert), Path(key))[1] if cert and key else b""
        authorities = load_authority(context, Path(cacert)) if cacert else b""
    except (OSError, ValueError):
        return {}
    return find_ends({"cert": chain}, {"cacert": authorities})
