"""The page on a server of your own works as it is printed. tests/docker runs its program through an outage of etcd."""

import pytest

from etcdmeta import Agent, AgentConfig
from etcdmeta.agent.times import AgentTimes
from tests.docs.pages import SERVER_PAGE, read_server
from tests.docs.walkthrough import read_section
from tests.rigs.waiting import TIMEOUT


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_page_moves_a_shard_between_three_servers(follow):
    follow(read_section(SERVER_PAGE, "## Install", "## Change the status of an owner"), program="server.py")


def test_the_server_is_as_short_as_the_page_says():
    assert "in 30 lines" in SERVER_PAGE.read_text()
    assert len([line for line in read_server().text.splitlines() if line]) <= 30


def test_the_job_of_the_page_runs_in_an_agent(tmp_path):
    (block,) = (block for block in read_section(SERVER_PAGE, "## Add a job", "## Keep the points safe"))
    program = {}
    exec(block.text, program)
    config = AgentConfig(host="db-1:8088", data_dir=tmp_path / "agent", listen="127.0.0.1:0", endpoints=("local://",))
    with Agent(config, jobs=program["jobs"], times=AgentTimes(job_takeover=0)) as agent:
        assert agent.store.wait_for(lambda now: now.find_record("exported-at"), TIMEOUT)
