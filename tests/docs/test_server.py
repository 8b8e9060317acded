"""The page on a server of your own works as it is printed. tests/docker runs its program through an outage of etcd."""

import pytest

from tests.docs.pages import SERVER_PAGE, read_server
from tests.docs.walkthrough import read_section


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_page_moves_a_shard_between_three_servers(follow):
    follow(read_section(SERVER_PAGE, "## Install", "## Change the status of an owner"), program="server.py")


def test_the_server_is_as_short_as_the_page_says():
    assert "in 30 lines" in SERVER_PAGE.read_text()
    assert len([line for line in read_server().text.splitlines() if line]) <= 30
