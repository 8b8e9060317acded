"""What an operator learns about clients that the HTTP port refuses, and what they cost."""

import logging
from unittest.mock import Mock

import bcrypt
import pytest
from aiohttp.test_utils import make_mocked_request
from prometheus_client.parser import text_string_to_metric_families

from etcdmeta.agent.http.auth_refusals import LOG_PERIOD_SECONDS, MAX_LINES_PER_PERIOD, AuthRefusals
from etcdmeta.model.entities import User
from tests.agent.http_client import ask, http_agent

__all__ = ["http_agent"]

SETUP = (
    "CREATE USER admin WITH PASSWORD 'pw' WITH ALL PRIVILEGES; CREATE DATABASE d;"
    "CREATE USER sensor WITH PASSWORD 'old-s3cret'"
)


def count_refusals(port):
    families = text_string_to_metric_families(ask(port, "GET /metrics").text)
    (family,) = [family for family in families if family.name == "etcdmeta_auth_refusals"]
    return {sample.labels["reason"]: sample.value for sample in family.samples}


def list_refusals(caplog):
    return [record.message for record in caplog.records if record.message.startswith("refused ")]


def test_an_old_password_is_counted_and_logged_but_hashed_only_once(http_agent, caplog, monkeypatch):
    caplog.set_level(logging.DEBUG)
    store, port = http_agent()
    store.query(SETUP)
    assert set(count_refusals(port).values()) == {0}
    assert ask(port, q="SHOW DATABASES", u="sensor", p="old-s3cret").status == 200
    store.set_password("sensor", "new-s3cret")
    monkeypatch.setattr(bcrypt, "checkpw", Mock(wraps=bcrypt.checkpw))
    for number in range(5):
        store.create_database(f"unrelated{number}")
        assert ask(port, "POST /write", db="d", u="sensor", p="old-s3cret").status == 401
        assert ask(port, "POST /write", db="d", u="new-s3cret", p="sensor").status == 401
    assert bcrypt.checkpw.call_count == 2
    assert count_refusals(port)["wrong_credentials"] == 10
    assert list_refusals(caplog) == [
        "refused POST /write for user 'sensor' from 127.0.0.1: wrong password",
        "refused POST /write from 127.0.0.1: its user is unknown",
    ]
    assert "s3cret" not in caplog.text


@pytest.mark.long
def test_other_refusals_are_counted_and_logged_too(http_agent, caplog):
    store, port = http_agent(data_url="http://127.0.0.1:1")
    sensor = {"db": "d", "u": "sensor", "p": "old-s3cret"}
    store.query(SETUP)
    assert ask(port, "POST /write", headers={"Origin": "http://s3cret.example"}, **sensor).status == 403
    assert ask(port, "POST /write", db="d", headers={"Authorization": "Token s3cret"}).status == 401
    for request in ("POST /write", "GET /read", "POST /query"):
        assert ask(port, request, q="DELETE WHERE person = 's3cret'", **sensor).status == 403
    assert count_refusals(port) == {"no_credentials": 1, "wrong_credentials": 0, "no_privilege": 3, "not_allowed": 1}
    other_site, no_credentials, no_privilege = list_refusals(caplog)
    assert "pages of other sites" in other_site
    assert "no readable user and password" in no_credentials
    assert "'sensor' from 127.0.0.1: the user lacks the privilege" in no_privilege
    assert "s3cret" not in caplog.text


def test_the_log_names_each_address_of_a_user_but_one_of_strangers(caplog):
    refusals = AuthRefusals(lambda: 0.0)
    for address in ("10.0.0.1", "10.0.0.2") * 2:
        request = make_mocked_request("POST", "/write").clone(remote=address)
        refusals.note_wrong_credentials(request, User(id=1, name="sensor"))
        refusals.note_wrong_credentials(request, None)
    assert [record.message.partition(" from ")[2] for record in caplog.records] == [
        "10.0.0.1: wrong password",
        "10.0.0.1: its user is unknown",
        "10.0.0.2: wrong password",
    ]


def test_the_log_has_a_few_lines_in_each_period_and_reaches_every_user(caplog):
    clock = Mock(return_value=0.0)
    refusals, request = AuthRefusals(clock), make_mocked_request("POST", "/write")
    users = [User(id=number, name=f"u{number}", admin=False) for number in range(1, 3 * MAX_LINES_PER_PERIOD + 1)]
    for period in range(1, 5):
        for user in users * 2:
            refusals.note_wrong_credentials(request, user)
        assert len(caplog.records) == period * MAX_LINES_PER_PERIOD
        clock.return_value += LOG_PERIOD_SECONDS
    assert [user.name for user in users if repr(user.name) not in caplog.text] == []
    assert "'u1' from None: wrong password (5 more like it were not logged)" in caplog.text


def test_a_change_by_the_get_of_a_browser_is_counted(http_agent):
    _, port = http_agent()
    assert ask(port, "GET /query", q="CREATE DATABASE d", headers={"User-Agent": "Mozilla/5.0"}).status == 403
    assert count_refusals(port)["not_allowed"] == 1
