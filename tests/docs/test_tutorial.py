"""The tutorial works as it is printed: its commands are pasted into a shell, and print what the page shows."""

from functools import partial

import pytest

from tests.docs.walkthrough import TUTORIAL, read_section

read_steps = partial(read_section, TUTORIAL)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_part_1_runs_a_cluster(follow):
    follow(read_steps("## Part 1: run a cluster", "## Part 2: build a node"))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.soak
def test_a_reader_can_start_over(follow):
    install = read_steps("### Install", "### Start etcd")
    start = read_steps("### Start etcd", "### Create a database")
    start_over = read_steps("## Start over", "## Where to go next")
    follow([*install, *start, *start_over, *start, *start_over])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.xdist_group("tutorial")  # slow, so it must start early
@pytest.mark.soak
def test_part_2_builds_a_node(follow):
    """In CI, test_pages.py and test_storage.py check its program."""
    install = read_steps("### Install", "### Start etcd")
    follow([*install, *read_steps("## Part 2: build a node", "## Start over")])
