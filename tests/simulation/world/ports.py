"""Connections between nodes. Only the sockets are replaced, so both sides keep their own timeouts and errors."""

import asyncio
import errno
from collections import deque
from functools import partial

from aiohttp import BaseConnector, ClientConnectorError

from tests.simulation.world.network import Pipe
from tests.simulation.world.scheduler import scheduler

_CLOSED = b""


class Ports:
    """``machines``: by their names. Each has at most one port."""

    def __init__(self, network, machines):
        self.network, self.machines = network, machines
        self.listeners = {}


class Listener:
    """Replaces that of a node's port. It has no limit of connections."""

    def __init__(self, ports, runner, _limit, choose_tls):
        self._ports, self._runner = ports, runner
        self._process, self._loop = scheduler.fiber.process, asyncio.get_running_loop()

    async def start(self, _host, _port):
        await self._runner.setup()
        self._ports.listeners[self._process.machine] = self
        self._process.on_kill[self._close] = None

    async def stop(self):
        self._close()
        await self._runner.cleanup()

    def note_peer(self, _request):
        pass

    def accept(self):
        """As with a kernel, this also works while the process is paused."""
        socket = _Socket(self._process, self._loop)
        self._loop.deliver(self._serve, socket)
        return socket

    def _serve(self, socket):
        if self._runner.server is None:
            socket.abort()
        else:
            socket.attach(self._runner.server())

    def _close(self):
        self._ports.listeners.pop(self._process.machine, None)


class Connector(BaseConnector):
    """Replaces aiohttp's connector for TCP."""

    def __init__(self, ports, resolver, **options):
        super().__init__(**options)
        self._ports = ports

    async def _create_connection(self, request, _traces, timeout):
        own, target = _Socket(scheduler.fiber.process, self._loop), self._ports.machines[request.url.host]
        network, answered = self._ports.network, asyncio.Event()
        answer = partial(self._loop.deliver, answered.set)

        own.is_client = True

        def accept():
            if (own.machine, target) in network.firewall:
                return
            if not own.is_closing() and (listener := self._ports.listeners.get(target)):
                other = listener.accept()
                own.connect(network, other)
                other.connect(network, own)
            Pipe(network, target, own.machine, answer).send(answer)

        Pipe(network, own.machine, target, answer).send(accept)
        protocol = self._factory()
        try:
            async with asyncio.timeout(timeout.sock_connect):
                await answered.wait()
            if own.peer is None:
                raise ClientConnectorError(request.connection_key, OSError(errno.ECONNREFUSED, "refused"))
        except BaseException:
            own.close()
            raise
        own.attach(protocol)
        return protocol


class _Socket(asyncio.Transport):
    """One end of a connection. Its buffers have no limit."""

    def __init__(self, process, loop):
        super().__init__()
        self.machine, self.peer = process.machine, None
        self.is_client = False
        self._process, self._loop = process, loop
        self._protocol = self._network = self._pipe = None
        self._received = deque()
        self._is_reading = self._is_closing = False

    def connect(self, network, peer):
        self.peer, self._network = peer, network
        self._pipe = Pipe(network, self.machine, peer.machine, self.abort_both_ends)
        self._process.on_kill[self._end_with_process] = None

    def attach(self, protocol):
        self._protocol = protocol
        protocol.connection_made(self)
        self.resume_reading()

    # --- Sending

    def write(self, data):
        if not data or self._is_closing:
            return
        if self.is_client and (self.machine, self.peer.machine) in self._network.firewall:
            self.abort_both_ends()
        else:
            self._pipe.send(partial(self.peer.receive, bytes(data)))

    def get_write_buffer_size(self):
        return 0

    # --- Receiving

    def receive(self, message):
        """Takes bytes or an error."""
        if self._process.is_alive:
            self._received.append(message)
            self._loop.deliver(self._read)
        elif self.peer._process.is_alive:  # The machine has restarted, and does not know the connection.
            Pipe(self._network, self.machine, self.peer.machine, self.peer.reset).send(self.peer.reset)

    def pause_reading(self):
        self._is_reading = False

    def resume_reading(self):
        self._is_reading = True
        if self._received:
            self._loop.call_soon(self._read)

    def _read(self):
        if self._is_closing or not (self._received and self._is_reading):
            return
        message = self._received.popleft()
        if isinstance(message, OSError):
            self.close(message)
        elif message == _CLOSED:
            self._protocol.eof_received()
            self.close()
        else:
            self._protocol.data_received(message)
        if self._received:
            self._loop.call_soon(self._read)

    # --- The end

    def is_closing(self):
        return self._is_closing

    def close(self, error=None):
        if self._is_closing:
            return
        self._is_closing = True
        if self._protocol is not None:
            self._loop.call_soon(self._protocol.connection_lost, error)
        if self.peer is not None:
            del self._process.on_kill[self._end_with_process]
            self._pipe.send(partial(self.peer.receive, _CLOSED))

    abort = close

    def reset(self):
        self._pipe.break_off()
        if self._process.is_alive:
            self.receive(ConnectionResetError(errno.ECONNRESET, "reset"))

    def abort_both_ends(self):
        self.reset()
        self.peer.reset()

    def _end_with_process(self):
        if self.machine.has_power:
            self._pipe.send(partial(self.peer.receive, _CLOSED))
        else:
            self._pipe.break_off()

    # --- In place of the `Connection` that a node's middleware expects as the protocol

    def get_protocol(self):
        return self

    def begin_request(self, _request):
        pass

    def end_request(self):
        pass

    drop = close
