"""Each scenario of `etcdmeta node test` shows the points that a node loses if it breaks the scenario's rule.

A run of the command ends at its first failure. So these tests play the scenarios themselves, and share etcd and the
agents. Only the nodes start again, with the next mistake.
"""

import sys
from contextlib import ExitStack, closing

import pytest

from etcdmeta.embedded.reaper import Reaper
from etcdmeta.nodetest.results import RuleBroken
from etcdmeta.nodetest.scenarios import SCENARIOS
from etcdmeta.nodetest.stage import Stage
from tests.docs.pages import ROOT
from tests.foreign.checked_node import CheckedNode
from tests.foreign.mistakes import MISTAKES

TIMEOUT = 1200
"""For all tests of one stage."""
IN_CI = {
    "key-lacks-the-field",
    "selects-by-pattern",
    "reads-by-its-own-map",
    "stores-only-in-memory",
    "last-arrival-wins",
    "token-is-not-checked",
    "copy-lacks-tombstones",
    "export-skips-damage",
}
"""One for each kind of scenario. The tests of the command and of its verdicts add a copy, a mark and a list."""


def list_cases(*, checked):
    """In the order of the scenarios, because the last one restores etcd."""
    return [
        pytest.param(name, scenario, id=name, marks=[] if name in IN_CI else [pytest.mark.soak])
        for scenario in SCENARIOS
        for name, mistake in MISTAKES.items()
        if mistake.rule == scenario.name and issubclass(mistake.node, CheckedNode) == checked
    ]


@pytest.fixture(scope="class")
def stage(tmp_path_factory):
    """Each class has its own, because checked nodes cannot read the files of the others."""
    folder = tmp_path_factory.mktemp("stage")
    command = [sys.executable, "-m", "tests.foreign.program", "{host}", "{folder}", "{agent}", f"@{folder}/options"]
    with closing(Reaper()) as reaper, ExitStack() as resources, pytest.MonkeyPatch.context() as patch:
        patch.chdir(ROOT)
        yield Stage(command, folder, TIMEOUT, reaper, resources)


def assert_loses_points(stage, mistake, scenario):
    (stage.folder / "options").write_text(f"--mistake={mistake}\n")
    stage.start(*stage.machines)
    stage.begin_scenario(scenario.name)
    try:
        with pytest.raises(RuleBroken) as broken:
            scenario.play(stage)
    finally:
        stage.kill(*stage.machines)
        for machine in stage.machines:  # the scenario may have ended during a fault
            machine.link.heal()
            machine.agent.resume()
    assert broken.value.points, f"the test must show lost points, not this: {broken.value.problem}"


@pytest.mark.long
@pytest.mark.xdist_group("mistakes")
class TestPlainNodes:
    @pytest.mark.parametrize(("mistake", "scenario"), list_cases(checked=False))
    def test_a_mistake_breaks_its_rule(self, stage, mistake, scenario):
        assert_loses_points(stage, mistake, scenario)


@pytest.mark.long
@pytest.mark.xdist_group("mistakes-of-checked-nodes")
class TestCheckedNodes:
    @pytest.mark.parametrize(("mistake", "scenario"), list_cases(checked=True))
    def test_a_mistake_breaks_its_rule(self, stage, mistake, scenario):
        assert_loses_points(stage, mistake, scenario)


def test_each_rule_has_a_mistake_that_proves_it():
    assert MISTAKES.keys() >= IN_CI
    assert {mistake.rule for mistake in MISTAKES.values()} == {scenario.name for scenario in SCENARIOS}
