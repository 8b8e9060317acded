"""The tutorial works as it is printed: its commands are pasted into a shell, and print what the page shows."""

from functools import partial

import pytest

from tests.docs.walkthrough import TUTORIAL, read_section
from tests.sizes import soak

read_steps = partial(read_section, TUTORIAL)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_part_1_runs_a_cluster(follow):
    follow(read_steps("## Part 1: run a cluster", "## Part 2: build a node"))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_reader_can_start_over(follow):
    install = read_steps("### Install", "### Start etcd")
    start = read_steps("### Start etcd", "### Create a database")
    start_over = read_steps("## Start over", "## Where to go next")
    follow([*install, *start, *start_over, *start, *start_over])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.xdist_group("tutorial")  # slow, so it must start early
@pytest.mark.parametrize("with_all_rules", [False, soak(True)])
def test_part_2_builds_a_node(follow, with_all_rules):
    """CI runs all rules of `node test` on the node of duckdb.md instead."""
    steps = read_steps("## Part 2: build a node", "## Start over")
    if not with_all_rules:
        steps.remove(next(step for step in steps if step.text.startswith("etcdmeta node test -- ")))
    install = read_steps("### Install", "### Start etcd")
    follow([*install, *steps])
