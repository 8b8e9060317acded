"""The README's commands and its program work as they are printed."""

import re

import pytest

from etcdmeta.embedded.ports import PortLease
from tests.docs.pages import README, ROOT, read_blocks
from tests.docs.walkthrough import Step

INSTALL, PROGRAM, OUTPUT, START, FIRST_SHARD, _SCREEN, RULES = (block.text for block in read_blocks(README))
"""tests/cli/display/test_shard_golden.py draws the screen."""
RUN_BY_CI = ("scripts/demo", "scripts/test")
FIRST_SCREEN_LINES = 20


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_reader_runs_the_program_and_starts_an_agent(follow, tmp_path):
    install = "".join(line for line in INSTALL.splitlines(keepends=True) if not line.startswith(RUN_BY_CI))
    [stop] = re.findall(r"`(kill [^`]+)`", README.read_text())
    lease = PortLease("127.0.0.1", 1)  # Another test may have the agent's default port.
    (tmp_path / "config.toml").write_text(f'[agent]\nlisten = "127.0.0.1:{lease.ports[0]}"\n')
    steps = [
        Step("sh", f"export ETCDMETA_CONFIG={tmp_path}/config.toml\n", ""),
        Step("sh", install, ""),
        Step("sh", START, ""),
        Step("sh", "etcdmeta node list -o name\n", "1"),
        Step("sh", FIRST_SHARD, "…\n1 shard: 1 ok\n…"),
        Step(
            "sh",
            RULES.replace("--max-size", "--yes --max-size"),
            "…\n  500 GiB, node selector: disk=ssd, move after: 1w, move to: disk=hdd\n…",
        ),
        Step("python", PROGRAM, ""),
        Step("sh", "python example.py\n", OUTPUT),
        Step("sh", f"{stop}; wait\n", ""),
    ]
    try:
        follow(steps, program="example.py")
    finally:
        lease.release()


def test_the_program_prints_the_same_on_etcd(etcd_cluster, etcd_prefix, capsys):
    address = f'"{",".join(etcd_cluster.endpoints)}", cluster="{etcd_prefix}", timeout=60'
    on_etcd = PROGRAM.replace('"local://"', address)
    assert on_etcd != PROGRAM
    exec(on_etcd, {})
    assert capsys.readouterr().out == OUTPUT


@pytest.mark.parametrize("command", RUN_BY_CI)
def test_ci_runs_the_commands_that_no_test_can_run(command):
    assert re.search(rf"^{command} +#", INSTALL, re.MULTILINE)
    assert re.search(rf'step "{command}" (timeout \d+ )?{command}( </dev/null|;)', (ROOT / ".ci" / "run").read_text())


def test_the_first_screen_says_how_to_start():
    first_screen = "\n".join(README.read_text().splitlines()[:FIRST_SCREEN_LINES])
    assert INSTALL in first_screen
