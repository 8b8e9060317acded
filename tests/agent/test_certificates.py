"""The agent's certificate files: which are refused at the start, and what happens when they change."""

from __future__ import annotations

import logging
import os
import ssl
from dataclasses import replace as replace_field
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from etcdmeta.agent.tls import ServerCertificates, ServerTls
from etcdmeta.consensus.channels import ClientTls
from etcdmeta.errors import ConfigurationInvalid
from tests.agent.certs import KEY_TYPES, Authority, replace, write
from tests.sizes import soak


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority()


@pytest.fixture
def tls(tmp_path: Path, authority: Authority) -> ServerTls:
    return write(tmp_path, authority.server(), authority.pem)


def test_certificate_and_key_must_be_configured_together() -> None:
    assert ServerTls.from_settings(None, None, None) is None
    assert ServerTls.from_settings("c", "k", None) == ServerTls(Path("c"), Path("k"), None)
    assert ServerTls.from_settings("c", "k", "a") == ServerTls(Path("c"), Path("k"), Path("a"))
    for given in (("c", None, None), (None, "k", None), (None, None, "a"), ("c", None, "a")):
        with pytest.raises(ConfigurationInvalid, match="--tls-cert and --tls-key"):
            ServerTls.from_settings(*given)


@pytest.mark.parametrize("attribute", ["cert", "key", "client_ca"])
@pytest.mark.parametrize("problem", ["missing", "junk", soak("empty"), "directory"])
def test_unusable_files_are_refused_at_the_start(tls: ServerTls, attribute: str, problem: str) -> None:
    path: Path = getattr(tls, attribute)
    path.unlink()
    if problem == "directory":
        path.mkdir(mode=0o700)
    elif problem != "missing":
        replace(path, b"junk\n" if problem == "junk" else b"")
    with pytest.raises(ConfigurationInvalid) as caught:
        ServerCertificates(tls)
    assert str(path) in str(caught.value)


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8-sig", "\r"), ("utf-16", "\r\n"), ("utf-32", "\n")])
def test_files_as_editors_save_them(tls: ServerTls, encoding: str, newline: str) -> None:
    expiries, certificate = ServerCertificates(tls).expiries(), tls.cert.read_bytes()
    for path in (tls.cert, tls.key, tls.client_ca):
        path.write_text("# ä\n\ufeff" + path.read_text(), encoding, newline=newline)
    certificates = ServerCertificates(tls)
    assert certificates.is_own(ssl.PEM_cert_to_DER_cert(certificate.decode()))
    assert certificates.expiries() == expiries


@pytest.mark.parametrize("attribute", ["cert", "key", "client_ca"])
def test_files_above_the_limit_are_refused(tls: ServerTls, attribute: str) -> None:
    os.truncate(getattr(tls, attribute), (16 << 20) + 1)
    with pytest.raises(ConfigurationInvalid, match="16 MiB"):
        ServerCertificates(tls)
    with pytest.raises(ConfigurationInvalid, match="16 MiB"):
        ClientTls(str(tls.client_ca), str(tls.cert), str(tls.key)).credentials()


def test_the_key_of_another_certificate_is_refused(tls: ServerTls, authority: Authority) -> None:
    replace(tls.key, authority.server().key)
    with pytest.raises(ConfigurationInvalid, match=r"(?i)mismatch"):
        ServerCertificates(tls)


@pytest.mark.parametrize(
    ("mode", "is_allowed"), [(0o600, True), (0o640, True), (0o400, True), (0o644, False), (0o602, False)]
)
def test_a_key_that_all_users_can_access_is_refused(tls: ServerTls, mode: int, is_allowed: bool) -> None:
    tls.key.chmod(mode)
    if is_allowed:
        ServerCertificates(tls)
        return
    with pytest.raises(ConfigurationInvalid, match="chmod 600"):
        ServerCertificates(tls)


@pytest.mark.parametrize("key_type", KEY_TYPES)
@pytest.mark.parametrize(
    ("attribute", "usable"),
    [("cert", "RSA P-384"), ("client_ca", "RSA P-384 P-521 Ed25519"), ("user_ca", "RSA P-384 P-521 Ed25519")],
)
def test_a_key_that_grpc_cannot_use_is_refused(tls, authority, tmp_path, key_type, attribute, usable):
    other = write(tmp_path / "other", (authority if attribute == "cert" else Authority()).with_key(key_type), None)
    tls = other if attribute == "cert" else replace_field(tls, **{attribute: other.cert})
    if key_type in usable.split():
        ServerCertificates(tls)
        return
    with pytest.raises(ConfigurationInvalid, match=f"other/cert.pem has a key of type {key_type}; .*P-256.*new key"):
        ServerCertificates(tls)


def test_an_encrypted_key_is_refused(tls: ServerTls) -> None:
    key = serialization.load_pem_private_key(tls.key.read_bytes(), None)
    replace(
        tls.key,
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"0123456789"),
        ),
    )
    with pytest.raises(ConfigurationInvalid, match="encrypted"):
        ServerCertificates(tls)


def test_reload_keeps_the_old_certificates_if_the_new_files_are_invalid(
    tls: ServerTls, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "etcdmeta.agent")
    certificates = ServerCertificates(tls)
    certificates.credentials()
    assert certificates.reload()
    replace(tls.cert, b"junk")
    assert not certificates.reload()
    assert not certificates.reload()  # an explicit reload logs the problem each time
    replace(tls.cert, (new_certificate := authority.server()).cert)
    assert not certificates.reload()  # the key still belongs to the old certificate
    replace(tls.key, new_certificate.key, mode=0o644)
    assert not certificates.reload()
    tls.key.chmod(0o600)
    assert certificates.reload()
    levels = [record.levelname for record in caplog.records]
    assert levels == ["INFO", "WARNING", "WARNING", "WARNING", "WARNING", "INFO"]
    assert "chmod 600" in caplog.records[-2].getMessage()
    assert not any("PRIVATE" in record.getMessage() for record in caplog.records)


def test_the_key_is_not_in_any_repr(tls: ServerTls) -> None:
    assert "PRIVATE" not in repr(tls) + repr(ServerCertificates(tls))


def test_without_a_client_authority_its_file_is_not_read(tls: ServerTls) -> None:
    assert tls.client_ca is not None
    tls.client_ca.unlink()
    ServerCertificates(replace_field(tls, client_ca=None)).credentials()
