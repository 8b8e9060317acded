"""Filters, overview, tables and JSON say the same when they are made from patterns of owners as from single shards."""

import io
import json

import pytest
import yaml
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from etcdmeta.cli.display.output import Output
from etcdmeta.cli.display.shard_screen import status_screen, status_table
from etcdmeta.cli.display.table import RenderOptions
from etcdmeta.model.health import Health, ShardStatusBuilder
from etcdmeta.report.listing import make_envelope
from etcdmeta.report.shard_json import make_status_item, make_status_listing
from etcdmeta.report.shard_overview import count_copies_by_node, find_problems
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from etcdmeta.report.shard_troubles import count_troubled_shards
from tests.model.test_shard_statuses import evaluate_each, random_cluster
from tests.report.snapshots import NOW, SNAPSHOT_INFO, WEEK, ClusterBuilder, owner
from tests.sizes import examples

FILTERS = [
    ({}, lambda s: True),
    ({"databases": ["a"]}, lambda s: s.database == "a"),
    ({"policies": ["one"]}, lambda s: s.policy == "one"),
    ({"nodes": ["1", "2"]}, lambda s: any(o.node_id < 3 for o in s.owners)),
    ({"healths": [Health.DEGRADED, Health.UNAVAILABLE]}, lambda s: s.ready < s.wanted),
    ({"states": ["failed"]}, lambda s: any(o.status == "failed" for o in s.owners)),
    ({"since": NOW - WEEK, "until": NOW}, lambda s: NOW - WEEK <= s.start <= NOW),
]


@settings(max_examples=examples(40), phases=[Phase.generate], deadline=None)
@given(st.randoms(use_true_random=True), st.sampled_from(FILTERS), st.booleans(), st.booleans(), st.booleans())
def test_outputs_equal_those_of_the_plain_evaluation(random, selection, deleted, wide, by_size):
    snapshot, (criteria, matches) = random_cluster(random), selection
    plain = list(filter(matches, evaluate_each(snapshot, ShardStatusBuilder.of(snapshot, NOW), deleted)))
    view = evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(deleted=deleted, **criteria), now=NOW)
    assert find_problems(view.statuses) == find_problems(plain)
    assert count_copies_by_node(view.statuses) == count_copies_by_node(plain)
    assert count_troubled_shards(view.statuses) == count_troubled_shards(plain)
    sizes = {s.shard_id: size for s in plain if (size := snapshot.shard_size(s.shard_id)) is not None}
    assert view.statuses.sizes() == view.statuses.where(bool).sizes() == sizes
    if by_size:
        plain.sort(key=lambda s: -sizes.get(s.shard_id, -1))
        view = view._replace(statuses=view.statuses.largest_first())
    assert (list(view.statuses), view.statuses[:3]) == (plain, plain[:3])
    assert list(make_status_listing(view).dicts()) == [make_status_item(snapshot, s).to_dict() for s in plain]
    options = RenderOptions(quiet=True, wide=wide)
    assert status_screen(view, options) == (list(status_table(plain, options, sizes)) if plain else [])


@pytest.mark.long
@pytest.mark.parametrize(
    ("shards", "name", "encoding"), [(0, "a", "utf-8"), (120, 'ö"items": [', "utf-8"), (2, "ö", "ascii")]
)
def test_streamed_documents_equal_those_written_at_once(shards, name, encoding):
    cluster = ClusterBuilder()
    cluster.policy(name, "raw")
    cluster.group(1, (name, "raw"), NOW, {n + 1: [owner(1, since=n)] for n in range(shards)})
    listing = make_status_listing(evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW))
    items = [item.to_dict() for item in listing.items]
    expected = make_envelope("ShardStatusList", items, SNAPSHOT_INFO, listing.summary, listing.warnings)

    def render(form):
        stream = io.TextIOWrapper(io.BytesIO(), encoding=encoding)
        Output(stream, form, colour=False, ascii_only=False, quiet=False, note=print).print_listing(
            listing, SNAPSHOT_INFO
        )
        stream.seek(0)
        return stream.read()

    assert render("json") == json.dumps(expected, indent=2, ensure_ascii=encoding == "ascii") + "\n"
    assert yaml.safe_load(render("yaml")) == expected
