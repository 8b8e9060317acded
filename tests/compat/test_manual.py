"""Today's code has the names, flags and keys that the manual of the last release shows."""

from tests.compat.manual import RECORD, describe_offer

DELIBERATE_BREAKS = {
    "command agent run: --http-auth",
    "command check: --critical-shards",
    "import etcdmeta.commands.hold: ReportMerge",
    "import etcdmeta.commands.hold: RequestMerge",
    "import etcdmeta.commands.rollover: RollOverShardGroup",
    "program etcdmeta.reference: --http-auth",
    "program etcdmeta.reference: --http",
    "programs: etcdmeta.reference.to_sqlite",
    "programs: etcdmeta.reference.without_blocks",
    "programs: etcdmeta.reference.without_journal",
}
"""changes.md has the steps for them. A new record begins with none."""


def test_all_that_the_manual_of_the_last_release_shows_is_offered():
    offer = describe_offer()
    _heading, *lines = RECORD.read_text().splitlines()
    recorded = dict(line.split(": ") for line in lines)
    missing = {
        f"{subject}: {word}" for subject, words in recorded.items() for word in {*words.split()} - offer[subject]
    }
    assert missing == DELIBERATE_BREAKS
