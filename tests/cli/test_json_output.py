"""The JSON output of every command matches its published schema.

The command lines are the examples of the commands page.
"""

from __future__ import annotations

import shlex

import pytest

from tests.cli.conftest import Cli
from tests.docs.conftest import command_line  # noqa: F401  a fixture, by name
from tests.docs.reference import NOT_RUN, example_commands, find_commands, parse

NO_ENVELOPE = {"completion", "check", "help", "watch"}
"""Their output is not one JSON document; `watch` has its own test."""


@pytest.mark.long
@pytest.mark.usefixtures("command_line")  # creates the files that the command lines use
def test_json_output_matches_schema(etcd_cli: Cli, etcd_prefix: str) -> None:
    validated = set()
    for example in example_commands():
        # The test of the page creates the cluster "again".
        line = example.replace("--cluster again", f"--cluster {etcd_prefix}-again")
        words = shlex.split(line, comments=True)[1:]
        if (name := parse(line)[0]) in NOT_RUN:
            continue
        result = etcd_cli(*words, "-o", "json")
        assert result.code in (0, 10), f"$ {line}\n{result.out}\n{result.err}"
        if name not in NO_ENVELOPE:
            assert result.json["kind"], line
            validated.add(name)
    assert set(find_commands()) - validated == NOT_RUN | NO_ENVELOPE
