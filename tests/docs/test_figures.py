"""The benchmarks' page is short and complete, and the README has no figure that the page lacks."""

import re

from tests.benchmarks.topics import MAIN_RUN, TOPICS
from tests.docs.pages import README, ROOT
from tests.docs.test_paths import WORDS_A_MINUTE

PAGE = (ROOT / "tests" / "benchmarks" / "README.md").read_text()
MAX_MINUTES = 10
NUMBER = r"\d+(?:[,.]\d+)*"


def read_section(text, title):
    """Up to the next heading of any level."""
    return re.search(rf"(?ms)^#+ {title}\n(.*?)(?=^#+ |\Z)", text)[1]


def find_figures(text):
    """Returns the amounts with a unit, and the numbers that have a thousands separator."""
    return set(re.findall(rf"\b{NUMBER} (?:ms|s|MB|GB)\b|\b\d+(?:,\d{{3}})+\b", text))


def test_a_reader_gets_through_the_page_in_ten_minutes():
    words = [word for word in PAGE.split() if re.search(r"\w", word)]
    assert len(words) <= MAX_MINUTES * WORDS_A_MINUTE


def test_the_page_names_no_commit():
    assert re.findall(r"\b(?=[0-9a-f]*\d)(?=[0-9a-f]*[a-f])[0-9a-f]{7,40}\b", PAGE) == []


def test_each_topic_outside_the_two_runs_has_a_line():
    listed = re.findall(r"`(\w+)`", "".join(re.findall(r"(?m)^- [^:]*:", read_section(PAGE, "Other topics"))))
    assert sorted(listed) == sorted(TOPICS.keys() - MAIN_RUN.keys() - {"old_shards_week"})


def test_each_figure_of_the_readme_is_on_the_page():
    figures = find_figures(read_section(README.read_text(), "Figures") + read_section(README.read_text(), "Limits"))
    assert figures
    assert figures - find_figures(PAGE) == set()


def test_the_readme_has_the_highest_peak_of_a_node():
    peaks = re.findall(rf"(?m)^\|.*\| ({NUMBER}) MB \|$", read_section(PAGE, "Memory"))
    highest = max(peaks, key=lambda peak: float(peak.replace(",", "")))
    assert f"{highest} MB" in read_section(README.read_text(), "Figures")
