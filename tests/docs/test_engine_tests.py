"""The page on `EngineTests` works as it is printed, and the manual's log store passes."""

import os
import re
import shlex
import subprocess
import sys

import pytest

from etcdmeta.testing import EngineTests
from tests.docs.pages import ROOT, read_blocks_between, read_log_store
from tests.rigs.waiting import TIMEOUT

PAGE = ROOT / "etcdmeta" / "docs" / "testing.md"
PROGRAM, COMMAND, SUCCESS, FAILURE = (
    block.text for block in read_blocks_between(PAGE, "## Prove an engine", "## Test your node")
)
ENGINE = read_log_store()["engine.py"].text


def run_page(folder, engine, *arguments):
    (folder / "engine.py").write_text(engine)
    (folder / "test_engine.py").write_text(PROGRAM)
    command = [sys.executable, "-m", *shlex.split(COMMAND), f"--basetemp={folder}/a b?#", *arguments]
    environ = os.environ | {"COLUMNS": "80", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, timeout=8 * TIMEOUT, check=False)
    return done.stdout.decode()


def without_time(output):
    return re.sub(r" in [\d.]+s.*", "", output).split()


@pytest.mark.long
def test_the_log_store_passes(tmp_path):
    output = run_page(tmp_path, ENGINE)
    assert without_time(output) == without_time(SUCCESS), output


@pytest.mark.long
@pytest.mark.soak
def test_a_merge_that_replaces_the_shard_fails_as_the_page_shows(tmp_path):
    merging = "db.executemany(INSERT, json.loads(part))"
    assert FAILURE in run_page(
        tmp_path, ENGINE.replace(merging, f"db.execute('DELETE FROM log'); {merging}"), "-kkeeps"
    )


def test_the_page_has_each_test():
    listed = re.findall(r"^\| `(test_\w+)`", PAGE.read_text(), re.MULTILINE)
    assert listed == [name for name in vars(EngineTests) if name.startswith("test_")]
