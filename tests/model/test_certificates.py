from datetime import UTC, datetime

import trustme

from etcdmeta.model.certificates import read_validities


def test_both_forms_of_times_in_a_file_with_a_key_and_a_damaged_certificate():
    periods = [[datetime(year, 2, 3, 4, 5, 6, tzinfo=UTC) for year in years] for years in ((1999, 2049), (2026, 2050))]
    pem = b"-----BEGIN CERTIFICATE-----\nMAAw\n-----END CERTIFICATE-----\n"
    for start, end in periods:
        pem += (
            trustme.CA().issue_cert("a.example", not_before=start, not_after=end).private_key_and_cert_chain_pem.bytes()
        )
    expected = [tuple(int(time.timestamp()) * 10**9 for time in period) for period in periods]
    assert read_validities(pem) == read_validities(pem.replace(b"\n", b"\r\n")) == expected
