from datetime import UTC, datetime

import trustme

from etcdmeta.consensus.channels import ClientTls
from etcdmeta.model.certificates import find_ends, find_first_end, read_host_names, read_validities
from etcdmeta.model.times import MAX_TIME


def issue(*years):
    start, end = (datetime(year, 1, 1, tzinfo=UTC) for year in years)
    return trustme.CA().issue_cert("a.example", not_before=start, not_after=end).cert_chain_pems[0].bytes()


def test_a_chain_ends_with_its_first_link_and_retired_authorities_do_not_count():
    past, endless = issue(2000, 2001), issue(2000, 9999)
    ends = find_ends({"cert": endless + past, "damaged": past[:90] + past[-90:]}, {"cacert": past + endless, "no": b""})
    assert ends.keys() == {"cert", "cacert"}
    assert find_first_end(ends) == (datetime(2001, 1, 1, tzinfo=UTC).timestamp() * 10**9, "cert")
    assert find_first_end({"cacert": ends["cacert"]}) == (MAX_TIME, "cacert"), "the year 9999 fits no record"


def test_a_client_names_the_certificate_that_is_not_valid_now(tmp_path):
    past, valid, future = issue(2000, 2001), issue(2000, 2200), issue(2199, 2200)
    ca, cert = tmp_path / "ca", tmp_path / "cert"
    for authorities, chain, message in [
        (past, valid, f"the CA certificate {ca} expired at 2001-01-01T00:00:00Z"),
        (future, valid, f"the CA certificate {ca} is not valid before 2199-01-01T00:00:00Z"),
        (valid, future + valid, f"the client certificate {cert} is not valid before 2199-01-01T00:00:00Z"),
        (past + valid, valid, None),
    ]:
        ca.write_bytes(authorities)
        cert.write_bytes(chain)
        error = ClientTls(str(ca), str(cert), "key").find_invalid_certificate("a:1")
        assert (error and error.message) == message


def test_both_forms_of_times_in_a_file_with_a_key_and_a_damaged_certificate():
    periods = [[datetime(year, 2, 3, 4, 5, 6, tzinfo=UTC) for year in years] for years in ((1999, 2049), (2026, 2050))]
    pem = b"-----BEGIN CERTIFICATE-----\nMAAw\n-----END CERTIFICATE-----\n"
    for start, end in periods:
        pem += (
            trustme.CA().issue_cert("a.example", not_before=start, not_after=end).private_key_and_cert_chain_pem.bytes()
        )
    expected = [tuple(int(time.timestamp()) * 10**9 for time in period) for period in periods]
    assert read_validities(pem) == read_validities(pem.replace(b"\n", b"\r\n")) == expected


def test_host_names_are_the_dns_names_of_the_first_certificate():
    authority = trustme.CA()
    leaf = authority.issue_cert("DB-1.example", "*.db.example", "10.0.0.1", "ann@mail.example", common_name="cn")
    pem = leaf.private_key_and_cert_chain_pem.bytes()
    assert read_host_names(pem + authority.cert_pem.bytes()) == {"db-1.example", "*.db.example"}
    for without in (authority.cert_pem.bytes() + pem, b"", b"-----BEGIN CERTIFICATE-----\nMAAw\n-----END"):
        assert read_host_names(without) == set()
