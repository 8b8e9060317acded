"""The screens of a cluster with 1,000 nodes, of which every tenth is down."""

import io

import pytest

from etcdmeta.agent.cluster_metrics import trouble_metrics
from etcdmeta.cli.commands.agent_status import print_shortened_agent_table
from etcdmeta.cli.commands.node import format_node_details
from etcdmeta.cli.commands.node_list import NodesView, shortened_node_table
from etcdmeta.cli.display.node_rows import must_shorten
from etcdmeta.cli.display.output import Output
from etcdmeta.cli.display.shard_screen import status_screen
from etcdmeta.cli.display.table import RenderOptions
from etcdmeta.model.clocks import ClockOffset
from etcdmeta.model.durations import MINUTE, SECOND
from etcdmeta.model.entities import Liveness, NodeLoad
from etcdmeta.records import keys
from etcdmeta.report.agents import AgentItem, find_dead_agents, make_agent_listing
from etcdmeta.report.clocks import describe_clocks
from etcdmeta.report.nodes import make_node_listing
from etcdmeta.report.plan_review import describe_short_downtimes
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from tests.report.snapshots import NOW, SNAPSHOT_INFO, ClusterBuilder, owner

NODES = range(1, 1001)
DOWN = NODES[9::10]
BEHIND = 777
TERMINAL = RenderOptions(width=80, height=24)


@pytest.fixture(scope="module")
def snapshot():
    cluster = ClusterBuilder()
    for node in NODES:
        cluster.node(node, live=node not in DOWN, down_since=NOW - 6 * MINUTE if node in DOWN else 0)
        if node not in DOWN:
            report = Liveness(
                node_id=node,
                instance=1,
                since=NOW,
                host=f"h{node}:8088",
                generation=7,
                cache_age=40 * SECOND if node == BEHIND else 0,
                metrics_address="" if node == 2 else f"h{node}:9188",
                load=NodeLoad(points_written_per_second=5),
            )
            cluster.put(keys.liveness(node), report)
    cluster.policy("db", "autogen")
    cluster.group(1, ("db", "autogen"), "2026-11-23", {node: [owner(node), owner(node + 1)] for node in NODES[::2]})
    return cluster.snapshot()


@pytest.fixture(scope="module")
def view(snapshot):
    return evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(), now=NOW)


@pytest.fixture(scope="module")
def listing(snapshot):
    return make_node_listing(snapshot, snapshot.nodes())


def test_shard_status_fits_the_terminal(view):
    lines = status_screen(view, TERMINAL)
    assert len(lines) < 24
    assert max(map(len, lines)) <= 80
    assert next(line for line in lines if line.startswith("wrong:")).endswith("more nodes")
    commands = [step.command for step in view.advise() if step.command]
    assert commands[:2] == ["etcdmeta node show 10", "etcdmeta node list"]


@pytest.mark.long
def test_node_list_shows_every_node_in_trouble_and_counts_the_others(snapshot, listing):
    nodes = NodesView(listing, SNAPSHOT_INFO, "", False, snapshot)
    lines = shortened_node_table(nodes, TERMINAL, 0, keep_order=False)
    assert lines[0].startswith("1,000 nodes: 900 live, 100 down")
    assert [line.split()[0] for line in lines[4:-2]] == [f"n{node}" for node in (*DOWN, BEHIND)]
    assert lines[-1] == "899 more nodes are live (list them with -o wide)"
    assert max(map(len, lines)) <= 80
    assert len(shortened_node_table(nodes, TERMINAL, 0, keep_order=True)) < 24


@pytest.mark.parametrize(
    ("nodes", "options", "expected"),
    [
        (1000, TERMINAL, True),
        (20, RenderOptions(width=80, height=10), False),
        (30, RenderOptions(width=80, height=50), False),
        (1000, RenderOptions(width=80, height=24, wide=True), False),
        (1000, RenderOptions(), False),
    ],
)
def test_only_a_terminal_that_is_too_small_gets_a_shortened_table(nodes, options, expected):
    assert must_shorten(range(nodes), options) is expected


def test_an_old_report_is_not_shown_as_the_present(snapshot, listing):
    current, behind = listing.items[0], listing.items[BEHIND - 1]
    cells = {column.title: column.text for column in listing.columns}
    assert (cells["GENERATION"](current), cells["LAG"](current), current.lag) == ("≥7", "current", None)
    assert (cells["GENERATION"](behind), cells["LAG"](behind)) == ("≥7", "behind")
    assert "0 read (can be minutes old)" in "\n".join(format_node_details(snapshot, current))


def test_agent_status_shows_a_few_agents_of_each_state(snapshot, monkeypatch):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    def ask(node):
        answers = node < 900
        return AgentItem(address=f"h{node}:8188", node_id=node, answers=answers, state="live" if answers else None)

    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("LINES", "24")
    agents = [*(ask(node) for node in NODES if node not in DOWN), *find_dead_agents(snapshot)]
    stream = Terminal()
    output = Output(stream, "table", colour=False, ascii_only=False, quiet=False, note=print)
    print_shortened_agent_table(output, make_agent_listing(agents))
    lines = stream.getvalue().splitlines()
    assert lines[0] == "1,000 agents: 810 live, 100 down, 90 unreachable"
    assert lines[3] == "unreachable: n901, n902, n903, n904, n905 and 85 more"
    assert [line.split()[0] for line in lines if ":8188" in line] == ["n901", "n902", "n903", "n1", "n2", "n3"]
    assert lines[-1] == "894 more agents: 807 live, 87 unreachable (list them with -o wide)"
    assert len(lines) < 16


def test_a_warning_is_not_repeated_for_each_node(snapshot):
    [warning] = describe_short_downtimes(snapshot, DOWN, NOW)
    assert warning.startswith("n10, n20, n30, n40, n50 and 95 more")
    assert len(describe_short_downtimes(snapshot, DOWN[:5], NOW)) == 5
    [warning] = describe_clocks([ClockOffset(node, node * SECOND, True) for node in DOWN])
    assert warning.startswith("the clocks of n1000, n990, n980, n970, n960 and 95 more differ by up to 17 min")


@pytest.mark.parametrize(("node", "samples"), [(0, 100), (1, 100), (6, 100), (7, 0), (999, 0)])
def test_only_five_agents_with_a_port_export_the_troubles_of_other_nodes(view, node, samples):
    metrics = {metric.name: metric.samples for metric in trouble_metrics(view, node)}
    assert len(metrics["etcdmeta_node_down"]) == samples
    assert sum(sample.value for sample in metrics["etcdmeta_nodes_down"]) == 100
