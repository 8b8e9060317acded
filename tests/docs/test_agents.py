"""The first example of the page on agents works as it is printed."""

import pytest

from tests.docs.walkthrough import TUTORIAL, Step, read_section

PAGE = TUTORIAL.with_name("agents.md")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_second_agent_joins_through_the_first(follow):
    install = read_section(TUTORIAL, "## Install", "## Start etcd")
    etcd = Step("sh", "etcdmeta etcd run --port 12379 > etcd.log 2>&1 &\n", "")
    stop = Step("sh", "kill $(jobs -p); wait\n", "…")
    follow([*install, etcd, *read_section(PAGE, "## Start and stop", "## Identity"), stop])
