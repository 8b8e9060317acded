"""The tutorial and the page on a node from a storage work as printed, if their commands are pasted into a shell."""

from functools import partial

import pytest

from tests.docs.walkthrough import TUTORIAL, read_section

read_steps = partial(read_section, TUTORIAL)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_reader_runs_a_cluster(follow):
    follow(read_steps("## Install", "## Start over"))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.soak
def test_a_reader_can_start_over(follow):
    install = read_steps("## Install", "## Start etcd")
    start = read_steps("## Start etcd", "## Create a database")
    start_over = read_steps("## Start over", "## Next")
    follow([*install, *start, *start_over, *start, *start_over])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.xdist_group("tutorial")  # slow, so it must start early
@pytest.mark.soak
def test_a_reader_builds_a_node_from_a_storage(follow):
    """In CI, test_pages.py and test_storage.py check its program."""
    install = read_steps("## Install", "## Start etcd")
    follow([*install, *read_section(TUTORIAL.with_name("database-node.md"), "## Write the storage", "## Next")])
