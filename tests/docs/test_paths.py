"""The manual has one short path for each reader, and `etcdmeta help` finds every topic."""

import io
import re
from itertools import pairwise

import pytest

from etcdmeta.cli import manual
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.tree import COMMANDS
from tests.docs.pages import COLUMNS, CONTENTS_PAGE, MANUAL, PAGES, README, ROOT, CommandLine

MAX_PAGES = 6
WORDS_A_MINUTE = 200
MAX_MINUTES = 70


def list_files(heading):
    return [entry.file for entry in manual.read_contents()[heading]]


PATHS = pytest.mark.parametrize(
    "files", [list_files("The builder's path"), list_files("The operator's path")], ids=["builder", "operator"]
)


def read(file):
    return (CONTENTS_PAGE.parent / file).read_text()


def show_on_terminal(topic):
    return " ".join(CommandLine({"PAGER": "cat"}).run(f"etcdmeta help {topic}").split())


def show_in_pipe(*topic):
    pipe = io.StringIO()
    assert run(CliSession({}, io.StringIO(), pipe, io.StringIO()), ["help", *topic]) == 0
    return pipe.getvalue()


@PATHS
def test_a_path_takes_about_an_hour(files):
    """If a path grows too long, move a whole section to the reference. Do not shorten its sentences."""
    assert len(files) <= MAX_PAGES
    assert sum(len(read(file).split()) for file in files) / WORDS_A_MINUTE <= MAX_MINUTES


@PATHS
def test_each_page_of_a_path_ends_with_the_way_to_the_next(files):
    for file, following in pairwise(files):
        assert f"]({following})" in read(file).partition("\n## Next\n")[2], file


@PATHS
def test_the_readme_has_the_path(files):
    assert files in [re.findall(r"\(etcdmeta/docs/(.+?)\)", line) for line in README.read_text().splitlines()]


def test_the_contents_lead_to_every_page():
    files = [entry.file for entries in manual.read_contents().values() for entry in entries]
    assert {(CONTENTS_PAGE.parent / file).resolve() for file in files} == set(PAGES) - {README, CONTENTS_PAGE}


def test_help_lists_the_paths_before_the_reference():
    lines = show_in_pipe().splitlines()
    assert max(map(len, lines)) <= COLUMNS
    listed = [line.split()[0] for line in lines[: lines.index("Reference:")] if line.startswith("  ")]
    assert [f"{name}.md" for name in listed] == list_files("The builder's path") + list_files("The operator's path")
    assert {page.stem for page in MANUAL} - set(re.findall(r"^  (\S+)  ", "\n".join(lines), re.MULTILINE)) == {
        CONTENTS_PAGE.stem
    }


@pytest.mark.parametrize(
    ("topic", "title", "has", "lacks"),
    [
        ("jobs", "# Jobs", "\n## What can happen twice\n", "## Named leases"),
        ("node-test", "# Test your node", "\n### On a busy machine\n", "Prove an engine\n"),
        ("configuration", "# Configuration", "\n[agent] ", "Exit codes\n"),
    ],
)
def test_a_topic_that_is_no_page_shows_its_part_of_one(topic, title, has, lacks):
    shown = show_in_pipe(topic)
    assert shown.splitlines()[0] == title
    assert has in shown
    assert lacks not in shown


@pytest.mark.parametrize(
    ("topic", "shown"),
    [
        pytest.param("agents", "configuration file (etcdmeta help configuration)", id="to a section with a topic"),
        pytest.param("jobs", "custom record (etcdmeta help records)", id="to another section of the page"),
        pytest.param("deleting", "as for a write (etcdmeta help storage)", id="to the rest of the page"),
        pytest.param("library", "keeps its progress in a custom record.", id="within the page"),
    ],
)
def test_a_link_names_the_shortest_topic_that_has_its_target(topic, shown):
    assert shown in show_on_terminal(topic)


@pytest.mark.parametrize(("topic", "is_unknown"), [("builder", True), ("shard", False), ("shard nothing", False)])
def test_an_unknown_topic_leads_to_the_list_of_pages(topic, is_unknown):
    assert ("`etcdmeta help` lists its pages" in show_on_terminal(topic)) is is_unknown


def test_no_page_has_the_name_of_another_topic():
    """A page hides the command of that name, and ``api`` hides both."""
    topics = ["api", *(command.name for command in COMMANDS), *manual.list_topics()]
    assert {topic for topic in topics if topics.count(topic) > 1} == set()


def test_each_topic_that_a_message_or_an_alert_names_exists():
    files = [*(ROOT / "etcdmeta").rglob("*.py"), ROOT / "scripts" / "alerts.yml"]
    named = {topic for file in files for topic in re.findall(r"etcdmeta help ([a-z-]+)", file.read_text())}
    assert named - set(manual.list_topics()) == {"api"}
