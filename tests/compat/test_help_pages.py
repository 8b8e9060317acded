"""``etcdmeta help NAME`` shows the same kind of thing as in each release: a page, or the help of a command."""

from __future__ import annotations

import io

import pytest

from etcdmeta.cli.main import run
from etcdmeta.cli.manual import list_topics
from etcdmeta.cli.runtime.session import CliSession
from tests.compat.surface import describe_commands, read_surface
from tests.compat.versions import RELEASES


def show_help(topic):
    output = io.StringIO()
    assert run(CliSession({}, io.StringIO(), output, output), ["help", topic]) == 0, output.getvalue()
    return output.getvalue()


@pytest.mark.long
def test_every_page_of_a_release_is_still_shown():
    pages = {name for release in RELEASES for name in read_surface(release).get("help pages", "").split()}
    assert {"api", "operating"} <= pages
    for name in sorted(pages):
        assert show_help(name).startswith("The Python API" if name == "api" else "# "), name


def test_no_page_has_the_name_of_another_topic():
    """A page hides the command of that name, and ``api`` hides both."""
    commands = {key.split()[1] for key, _ in describe_commands()}
    topics = ["api", *commands, *list_topics()]
    assert {topic for topic in topics if topics.count(topic) > 1} == set()
