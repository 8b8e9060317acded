"""The least that a copy of files can do. As a program, this receives them into the folder that it is given."""

import os
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Sequence
from pathlib import Path

_NUMBER_BYTES = 8
_TIMEOUT = 600


def send_files(files: Sequence[Path], folder: Path) -> float:
    """Returns the seconds until another process has checked and synced all files in a temporary place in ``folder``."""
    with (
        tempfile.TemporaryDirectory(dir=folder) as target,
        subprocess.Popen([sys.executable, "-I", __file__, target], stdout=subprocess.PIPE) as receiver,
        socket.create_connection(("127.0.0.1", int(receiver.stdout.readline())), _TIMEOUT) as connection,
    ):
        began = time.perf_counter()
        for path in files:
            content = path.read_bytes()
            connection.sendall(len(content).to_bytes(_NUMBER_BYTES) + zlib.crc32(content).to_bytes(_NUMBER_BYTES))
            connection.sendall(content)
        connection.shutdown(socket.SHUT_WR)
        assert int(connection.recv(100)) == len(files)
        return time.perf_counter() - began


def _receive_files(folder: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(_TIMEOUT)
        print(server.getsockname()[1], flush=True)
        connection, _ = server.accept()
    with connection, connection.makefile("rb") as stream:
        count = 0
        while size := stream.read(_NUMBER_BYTES):
            checksum, content = stream.read(_NUMBER_BYTES), stream.read(int.from_bytes(size))
            assert zlib.crc32(content) == int.from_bytes(checksum)
            count += 1
            with (folder / str(count)).open("wb") as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
        connection.sendall(b"%d" % count)


if __name__ == "__main__":
    _receive_files(Path(sys.argv[1]))
