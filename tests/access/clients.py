"""Sends the requests of a caller, and tells what a response means."""

import base64
import http.client
import json
import ssl
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import grpc

from etcdmeta.commands.base import Command
from etcdmeta.rpc.commands import command_to_wire
from etcdmeta.rpc.pb import agent_pb2, agent_pb2_grpc
from etcdmeta.store import new_operation_id
from tests.access.callers import CERTIFIED_NAME, OWN_HOST, Caller, Certificate, Issuer
from tests.access.expectations import Outcome
from tests.access.probes import ANY_METHOD, NOT_A_MESSAGE, Probe
from tests.access.setups import LOOPBACK, Setup
from tests.agent import certs
from tests.rigs.waiting import TIMEOUT

_HTTP_REFUSALS = {401: Outcome.UNAUTHORIZED, 403: Outcome.FORBIDDEN, 421: Outcome.MISDIRECTED}
_GRPC_REFUSALS = {
    grpc.StatusCode.UNAUTHENTICATED: Outcome.UNAUTHORIZED,
    grpc.StatusCode.PERMISSION_DENIED: Outcome.FORBIDDEN,
}


class Response(NamedTuple):
    status: int | None
    """None if there was no response."""
    text: str


class Keys:
    """The certificates of one site."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        self._setup, self._folder = setup, folder
        self._authorities = {issuer: certs.Authority() for issuer in Issuer}
        self._authority = self._authorities[Issuer.CLUSTER]
        self._issued: dict[Certificate, certs.Certificate] = {}
        self._contexts: dict[Certificate | None, ssl.SSLContext] = {}
        own = self._authority.client(CERTIFIED_NAME, *{LOOPBACK, setup.host, setup.http_host})
        self.of_agents = certs.write(folder / "agents", own, self._authority.pem)
        if setup.has_user_ca:
            self.of_agents = replace(self.of_agents, user_ca=folder / "users.pem")
            certs.replace(self.of_agents.user_ca, self._authorities[Issuer.USERS].pem)

    def make_context(self, caller: Caller) -> ssl.SSLContext:
        if caller.certificate not in self._contexts:
            context = self._contexts[caller.certificate] = ssl.create_default_context(cafile=self.of_agents.client_ca)
            if issued := self._issue(caller.certificate):
                files = certs.write(self._folder / "client", issued, None)
                context.load_cert_chain(files.cert, files.key)
        return self._contexts[caller.certificate]

    def make_credentials(self, caller: Caller) -> grpc.ChannelCredentials:
        return certs.client_credentials(self._authority.pem, self._issue(caller.certificate))

    def _issue(self, wanted: Certificate | None) -> certs.Certificate | None:
        if wanted is not None and wanted not in self._issued:
            names = [self._setup.host if name == OWN_HOST else name for name in wanted.names]
            self._issued[wanted] = self._authorities[wanted.issuer].client(*names, common_name=wanted.common_name)
        return self._issued.get(wanted)


class HttpClient:
    """Uses TLS if it gets ``keys``. Keeps its connection, because a handshake costs more than most requests."""

    def __init__(self, address: str, caller: Caller, keys: Keys | None, token: str | None) -> None:
        tls = keys and keys.make_context(caller)
        if tls is None:
            self._connection = http.client.HTTPConnection(address, timeout=TIMEOUT)
        else:
            self._connection = http.client.HTTPSConnection(address, timeout=TIMEOUT, context=tls)
        origin = f"{'https' if tls else 'http'}://{address}"
        self._headers = {name: value.format(origin=origin) for name, value in caller.headers.items()}
        if login := caller.login:
            encoded = base64.b64encode(f"{login.user}:{login.password}".encode()).decode()
            self._headers["Authorization"] = f"Basic {encoded}"
        if token:
            assert not login, "both need the same header"
            self._headers["Authorization"] = f"Bearer {token}"

    def close(self) -> None:
        self._connection.close()

    def send(self, method: str, target: str, body: str | None = None) -> Response:
        try:
            self._connection.request(method, target, body, self._headers)
            response = self._connection.getresponse()
        except (ConnectionError, ssl.SSLError, http.client.BadStatusLine) as error:
            self.close()
            return Response(None, repr(error))
        if response.headers.get_content_type() == "text/event-stream":  # which never ends
            self.close()
            return Response(response.status, "")
        return Response(response.status, response.read().decode(errors="replace"))

    def try_probe(self, probe: Probe) -> tuple[Outcome, str]:
        response = self.send(probe.method, probe.target, probe.body)
        if response.status is None:
            return Outcome.NO_CONNECTION, response.text
        if response.status == 503 and "the sender was removed" in response.text:
            return Outcome.SENDER_REMOVED, f"{response.status} {response.text}"
        outcome = Outcome.ADMITTED if _has_run(probe, response) else _HTTP_REFUSALS.get(response.status, Outcome.OTHER)
        return outcome, f"{response.status} {response.text}"


def _has_run(probe: Probe, response: Response) -> bool:
    if probe.route.method == ANY_METHOD:
        return response.status < 400
    if probe.proofs:
        return response.status == 400 and any(proof in response.text for proof in probe.proofs)
    if probe.route.path == "/query":  # A statement that fails gets 200, too.
        return response.status == 200 and not any("error" in each for each in json.loads(response.text)["results"])
    return response.status in (200, 204)


class GrpcClient:
    """Uses TLS if it gets ``keys``."""

    def __init__(self, address: str, caller: Caller, keys: Keys | None, token: str | None) -> None:
        self._metadata = [("authorization", f"Bearer {token}")] if token else []
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        if keys is None:
            self.channel = grpc.insecure_channel(address, options)
        else:
            self.channel = grpc.secure_channel(address, keys.make_credentials(caller), options)

    def close(self) -> None:
        self.channel.close()

    def try_command(self, command: Command) -> None:
        """Only the effect shows whether the agent has executed it."""
        operation = agent_pb2.Operation(id=new_operation_id(), command=command_to_wire(command))
        request = agent_pb2.ExecuteRequest(operations=[operation], actor="tester")
        with suppress(grpc.RpcError):
            agent_pb2_grpc.MetadataStub(self.channel).Execute(request, timeout=TIMEOUT, metadata=self._metadata)

    def try_probe(self, probe: Probe) -> tuple[Outcome, str]:
        """The request cannot be decoded. So it has no effect, and the error shows that the agent has read it."""
        try:
            self.channel.unary_unary(probe.target)(NOT_A_MESSAGE, timeout=TIMEOUT, metadata=self._metadata)
        except grpc.RpcError as error:
            code, text = error.code(), f"{error.code().name} {error.details()}"
        else:
            return Outcome.OTHER, "OK"
        if code is grpc.StatusCode.INVALID_ARGUMENT and "cannot decode the request" in text:
            return Outcome.ADMITTED, text
        if code is grpc.StatusCode.UNAVAILABLE and "failed to connect" in text:
            return Outcome.NO_CONNECTION, text
        return _GRPC_REFUSALS.get(code, Outcome.OTHER), text
