"""Python's executors refuse work once the main thread has returned. The store, the agent and the node go on."""

import pytest


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("moment", ["early", "late"])
def test_a_server_in_a_thread_outlives_the_script(run_program, moment):
    expected = ["members: 1", "databases: metrics", "metrics: True", "points: 10001", "checked: True"]
    assert run_program("server_thread", moment) == expected
