"""`run_node_test`: starts the cluster, plays the scenarios, and cleans up."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from etcdmeta.embedded.reaper import Reaper, remove_directory
from etcdmeta.errors import ConfigurationInvalid, Refused, WaitTimedOut
from etcdmeta.nodetest.machines import check_command
from etcdmeta.nodetest.results import NodeTestResult, NotOffered, NotTestable, RuleBroken, RuleResult
from etcdmeta.nodetest.scenarios import SCENARIOS, Scenario
from etcdmeta.nodetest.stage import Stage
from etcdmeta.replication.sends import check_positive

DEFAULT_TIMEOUT_SECONDS = 180.0


def run_node_test(
    command: Sequence[str],
    *,
    only: Collection[str] = (),
    timeout: float = DEFAULT_TIMEOUT_SECONDS,
    on_progress: Callable[[str], None] = lambda _: None,
    on_timeout: Callable[[NodeTestResult], None] = lambda _: None,
) -> NodeTestResult:
    """Start an etcd and three nodes on loopback, and play one scenario for each rule, until one fails.

    - ``command``: starts one node. Its words have the placeholders ``{host}``, ``{folder}``, and ``{agent}`` or
      ``{etcd}``. With ``{etcd}``, the node embeds its agent. Otherwise the test starts one for it.
    - ``only``: the names of the rules to test; by default all.
    - ``timeout``: seconds for everything. With more, the test also gives the nodes more time for each step.
    - ``on_progress``: gets a line for people before each scenario.
    - ``on_timeout``: gets the results up to then, before `WaitTimedOut` is raised.

    Raises `ConfigurationInvalid` if the command is invalid or its nodes do not start, `EtcdNotInstalled`, and
    `WaitTimedOut`. All processes have ended when this returns or raises.
    """
    check_command(command)
    check_positive("timeout", timeout)
    scenarios = _select([only] if isinstance(only, str) else only)
    folder = Path(tempfile.mkdtemp(prefix="etcdmeta-node-test-"))
    are_logs_needed = False
    try:
        with closing(Reaper()) as reaper, ExitStack() as resources:
            reaper.add_directory(folder)
            on_progress("starting etcd and three nodes")
            stage = Stage(command, folder, timeout, reaper, resources)
            try:
                stage.start(*stage.machines)
                results = _play_all(stage, scenarios, on_progress)
            except RuleBroken as broken:
                are_logs_needed = True
                raise _did_not_start(broken, folder) from None
            except WaitTimedOut:  # The nodes were still starting.
                results, timed_out = tuple(map(_not_run, scenarios)), True
            else:
                timed_out = any(result.status == "timed out" for result in results)
        if timed_out:
            are_logs_needed = True
            on_timeout(NodeTestResult(results, folder, timed_out=True))
            raise _too_slow(stage, timeout)
        are_logs_needed = any(result.status == "failed" for result in results)
        return NodeTestResult(results, folder if are_logs_needed else None)
    finally:
        if not are_logs_needed:
            remove_directory(str(folder))


def _select(names: Collection[str]) -> list[Scenario]:
    known = [scenario.name for scenario in SCENARIOS]
    for name in names:
        if name not in known:
            raise ConfigurationInvalid(
                f"there is no rule {name!r}",
                value=name,
                rule=f"the rules are {', '.join(known)}",
                remedy="choose among them, or name none to test all",
            )
    return [scenario for scenario in SCENARIOS if not names or scenario.name in names]


def _play_all(
    stage: Stage, scenarios: Sequence[Scenario], on_progress: Callable[[str], None]
) -> tuple[RuleResult, ...]:
    results: list[RuleResult] = []
    for number, scenario in enumerate(scenarios, 1):
        result = _not_run(scenario)
        if not any(earlier.status in ("failed", "timed out") for earlier in results):
            on_progress(f"rule {number} of {len(scenarios)}: {scenario.name}")
            result = _play(stage, scenario, result)
        results.append(result)
    return tuple(results)


def _not_run(scenario: Scenario) -> RuleResult:
    manual = f'`etcdmeta help {scenario.page}`, under "{scenario.heading}"'
    return RuleResult(scenario.name, scenario.rule, manual, "not run")


def _play(stage: Stage, scenario: Scenario, result: RuleResult) -> RuleResult:
    stage.begin_scenario(scenario.name)
    started_at = time.monotonic()
    try:
        stage.require_time_left()  # A scenario that never has to wait would not notice the end of the time.
        scenario.play(stage)
    except RuleBroken as broken:
        problem = broken.problem if broken.points else f"{broken.problem} ({_list_ids(stage)})"
        result = replace(result, status="failed", problem=problem, points=broken.points)
    except WaitTimedOut as error:
        result = replace(result, status="timed out", problem=error.message)
    except NotTestable as reason:
        result = replace(result, status="not tested", problem=str(reason))
    except NotOffered as reason:
        result = replace(result, status="not offered", problem=str(reason))
    except Refused as error:  # for example, because a node that should be live counts as down
        result = replace(result, status="failed", problem=f"the metadata refuses the next step: {error.message}")
    else:
        result = replace(result, status="passed")
    return replace(result, seconds=time.monotonic() - started_at, steps=tuple(stage.steps))


def _list_ids(stage: Stage) -> str:
    """The errors of nodes name each other by id."""
    return ", ".join(f"{machine} is node {machine.id}" for machine in stage.machines)


def _did_not_start(broken: RuleBroken, folder: Path) -> ConfigurationInvalid:
    return ConfigurationInvalid(
        f"the nodes did not start: {broken.problem}",
        value=str(folder),
        rule="the command runs one node in the foreground, which joins the cluster and answers GET /read?db=NAME",
        remedy=f"read the logs in {folder}, and `etcdmeta help node-test`",
    )


def _too_slow(stage: Stage, timeout: float) -> WaitTimedOut:
    first_step = "start the nodes" if stage.first_scenario_at is None else "begin a rule"
    step = stage.steps[-1] if stage.steps else first_step
    return WaitTimedOut(
        f"the test did not end within {timeout:.0f} s; its last step: {step}",
        value=timeout,
        remedy=f"read the logs in {stage.folder}; on a slow machine, give it more time, such as --timeout 6m",
    )
