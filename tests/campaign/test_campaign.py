"""One round of the campaign. Then its files are changed, and the checker must find each change.

``scripts/soak`` runs the campaign for longer.
"""

from __future__ import annotations

import json
import shutil
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import pytest

from tests.campaign.campaign import Round
from tests.campaign.checker import Checker, Result
from tests.campaign.journal import read_journal
from tests.sizes import soak

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    Lines = list[dict[str, Any]]

pytestmark = [pytest.mark.xdist_group("campaign"), pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def finished_round(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> tuple[Path, Result]:
    """The directory of a short round with authentication, which needs an odd seed, and its result."""
    seed = pytestconfig.getoption("--seed")
    print(f"seed {seed}: repeat with --seed={seed}")
    directory = tmp_path_factory.mktemp("campaign")
    result = Round(directory, seed | 1).run()
    if result is None:
        pytest.skip("the members of etcd have different data, which is a defect of etcd 3.5.0 to 3.5.2")
    return directory, result


def test_clients_were_told_the_truth(finished_round: tuple[Path, Result]) -> None:
    _, result = finished_round
    assert result.findings == []
    assert result.figures["done"] > 100
    assert result.figures["reads"] > 100


# --- Each of these changes the history or the log of a client.


def find(lines: Lines, condition: Callable[[dict[str, Any]], Any]) -> dict[str, Any]:
    """The last line that meets a condition."""
    return next(line for line in reversed(lines) if condition(line))


def is_commit(line: dict[str, Any]) -> bool:
    return "state/generation" in line.get("puts", ())


def is_done(line: dict[str, Any]) -> bool:
    return line["event"] == "answer" and line["answer"] == "done" and line["outcomes"][0][3]


def lose_commit(history: Lines, _: Lines) -> None:
    history.remove(find(history, is_commit))


def lose_ledger_entry(history: Lines, _: Lines) -> None:
    commit = find(history, is_commit)
    commit["puts"] = {key: row for key, row in commit["puts"].items() if not key.startswith("ledger/")}


def commit_twice(history: Lines, _: Lines) -> None:
    commit = find(history, is_commit)
    entry = next(key for key in commit["puts"] if key.startswith("ledger/"))
    again = {"state/generation": commit["puts"]["state/generation"], f"{entry}/1": commit["puts"][entry]}
    history.append({"revision": history[-1]["revision"] + 1, "puts": again, "deletes": []})


def refuse_what_was_done(_: Lines, log: Lines) -> None:
    answer = find(log, is_done)
    answer |= {"answer": "refused", "outcomes": [], "error": "Refused()"}


def report_another_revision(_: Lines, log: Lines) -> None:
    find(log, is_done)["outcomes"][0][1] += 1


def report_another_result(_: Lines, log: Lines) -> None:
    find(log, is_done)["outcomes"][0][4]["id"] = "changed"


def answer_late(_: Lines, log: Lines) -> None:
    answer = find(log, is_done)
    answer["at"] = find(log, lambda line: line["event"] == "call" and line["call"] == answer["call"])["at"] + 1000


def forget_a_call(_: Lines, log: Lines) -> None:
    call = find(log, is_done)["call"]
    log[:] = [line for line in log if line.get("call") != call]


def read_what_nobody_wrote(_: Lines, log: Lines) -> None:
    find(log, lambda line: line["event"] == "read")["put"]["state/user/0000000000000063"] = [7, 7, 7]


def read_backwards(_: Lines, log: Lines) -> None:
    """Needs two reads in the same epoch. The very first one may be from before the cluster was initialised."""
    reads = [line for line in log if line["event"] == "read" and line["who"].endswith("reader-0")]
    first = next(one for one, following in pairwise(reads) if one["position"][0] == following["position"][0])
    first["position"][1] = 10**6


def read_too_early(_: Lines, log: Lines) -> None:
    """The clocks of a machine agree, so this read began after all commits."""
    find(log, lambda line: line["event"] == "read" and line["consistent"])["started"] = 10.0**9


def store_a_foreign_name(history: Lines, _: Lines) -> None:
    commit = find(history, is_commit)
    commit["puts"]["state/name/user/=nobody"] = commit["puts"]["state/generation"]


@pytest.mark.parametrize(
    ("change", "finding"),
    [
        (lose_commit, "but was committed at none"),
        soak(lose_ledger_entry, "were not written together"),
        (commit_twice, "was committed twice"),
        (refuse_what_was_done, "was refused"),
        soak(report_another_revision, "was reported as done at revision"),
        soak(report_another_result, "but the ledger has"),
        soak(answer_late, "took 1000.0 s"),
        soak(forget_a_call, "nobody has called"),
        (read_what_nobody_wrote, "what was never committed"),
        soak(read_backwards, "went back"),
        (read_too_early, "had been acknowledged before"),
        (store_a_foreign_name, "the names of users do not match"),
    ],
)
def test_checker_finds_a_change(
    finished_round: tuple[Path, Result], tmp_path: Path, change: Callable[[Lines, Lines], None], finding: str
) -> None:
    directory = tmp_path / "changed"
    shutil.copytree(finished_round[0], directory)
    files = [directory / "history", directory / "direct-1.log"]
    history, log = map(read_journal, files)
    change(history, log)
    for file, lines in zip(files, (history, log), strict=True):
        file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert any(finding in each for each in Checker(directory, deadlines=True).check().findings)
