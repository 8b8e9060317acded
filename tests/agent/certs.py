"""Creates certificates for tests, with trustme: of an authority, a server, and clients with given names."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import grpc
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa

from etcdmeta.agent.tls import ServerTls

if TYPE_CHECKING:
    from pathlib import Path

KEY_TYPES = {
    "RSA": lambda: rsa.generate_private_key(65537, 2048),
    "P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "secp256k1": lambda: ec.generate_private_key(ec.SECP256K1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "Ed448": ed448.Ed448PrivateKey.generate,
}


@dataclass(frozen=True)
class Certificate:
    """A certificate with its key, as PEM."""

    cert: bytes
    key: bytes = field(repr=False)


class Authority:
    """A certificate authority. It writes no files; see `write`."""

    def __init__(self) -> None:
        self._ca = trustme.CA()

    @property
    def pem(self) -> bytes:
        return self._ca.cert_pem.bytes()

    def client(self, *names: str, common_name: str | None = None, expired: bool = False, days: int = 90) -> Certificate:
        """Issues a certificate with these alternative names, that ends in ``days``. trustme requires a name."""
        leaf = self._ca.issue_cert(
            *(names or ("unnamed.example",)),
            common_name=common_name,
            not_before=datetime.now(UTC) - timedelta(days=2),
            not_after=datetime.now(UTC) + timedelta(days=-1 if expired else days),
        )
        return _certificate(leaf)

    def server(self, *, expired: bool = False, days: int = 90) -> Certificate:
        return self.client("127.0.0.1", "localhost", expired=expired, days=days)

    def with_key(self, key_type: str) -> Certificate:
        """Issues a certificate for 127.0.0.1 with one of `KEY_TYPES`, of which trustme has few."""
        model, key = x509.load_pem_x509_certificate(self.client("127.0.0.1").cert), KEY_TYPES[key_type]()
        period = model.not_valid_before_utc, model.not_valid_after_utc
        builder = x509.CertificateBuilder(model.issuer, model.subject, key.public_key(), model.serial_number, *period)
        for extension in model.extensions:
            builder = builder.add_extension(extension.value, extension.critical)
        signer = serialization.load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        pem = serialization.Encoding.PEM
        return Certificate(
            builder.sign(signer, hashes.SHA256()).public_bytes(pem),
            key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
        )

    def intermediate(self) -> Authority:
        """Creates an intermediate authority that this one has signed."""
        child = Authority.__new__(Authority)
        child._ca = self._ca.create_child_ca()
        return child


def write(directory: Path, server: Certificate, client_ca: bytes | None) -> ServerTls:
    """Writes the TLS files of an agent. Replaces existing files atomically, the key last."""
    directory.mkdir(parents=True, exist_ok=True)
    tls = ServerTls(
        cert=directory / "cert.pem", key=directory / "key.pem", client_ca=directory / "ca.pem" if client_ca else None
    )
    if tls.client_ca is not None:
        replace(tls.client_ca, client_ca or b"")
    replace(tls.cert, server.cert)
    replace(tls.key, server.key)
    return tls


def replace(path: Path, content: bytes, mode: int = 0o600) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_bytes(content)
    temporary.chmod(mode)
    os.replace(temporary, path)


def client_credentials(trusted: bytes, certificate: Certificate | None) -> Any:
    return grpc.ssl_channel_credentials(
        root_certificates=trusted,
        private_key=certificate.key if certificate else None,
        certificate_chain=certificate.cert if certificate else None,
    )


def _certificate(leaf: trustme.LeafCert) -> Certificate:
    return Certificate(cert=b"".join(blob.bytes() for blob in leaf.cert_chain_pems), key=leaf.private_key_pem.bytes())
