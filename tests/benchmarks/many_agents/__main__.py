"""Runs single cases of `many_agents` and `many_agents_variants`, or keeps a large cluster standing for a look."""

import argparse
import time

from tests.benchmarks.many_agents.cases import CASES, run_cases
from tests.benchmarks.many_agents.mixed_cluster import REAL_NODES, start_mixed_cluster
from tests.benchmarks.many_agents.settings import Settings
from tests.benchmarks.report import as_line

_OPTIONS = {
    "nodes": "real and hollow ones",
    "baseline_nodes": "of the cluster with which the case costs compares",
    "starting_agents": "in the cases start and slow-start",
    "shards": "with three replicas each",
    "window": "seconds of the longest measurement",
    "patience": "the most seconds to wait for silence, or for the nodes to return",
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.many_agents", description=__doc__)
    parser.add_argument("cases", nargs="+", choices=(*CASES, "stand"))
    for name, text in _OPTIONS.items():
        _add_number(parser, name, round(getattr(Settings, name)), text)
    _add_number(parser, "seconds", 600, "for which the cluster stands")
    _add_number(parser, "down", 0, "hollow nodes that are down while it stands")
    options = parser.parse_args()
    settings = Settings(**{name: getattr(options, name) for name in _OPTIONS})
    if min(getattr(options, name) for name in _OPTIONS) <= 0 or options.down < 0:
        parser.error("the numbers must be more than 0")
    if min(settings.nodes - options.down, settings.baseline_nodes) <= REAL_NODES:
        parser.error(f"a cluster needs more than its {REAL_NODES} real nodes")
    for result in run_cases(settings, set(options.cases) - {"stand"}):
        print(as_line(result), flush=True)
    if "stand" in options.cases:
        _stand(settings, options.seconds, options.down)


def _add_number(parser: argparse.ArgumentParser, name: str, default: int, text: str) -> None:
    flag = "--" + name.replace("_", "-")
    parser.add_argument(flag, type=int, default=default, metavar="N", help=f"{text} (default: %(default)s)")


def _stand(settings: Settings, seconds: int, down: int) -> None:
    with start_mixed_cluster(settings.nodes, settings) as cluster:
        for first, process in enumerate(cluster.hollow):
            process.call("stop_nodes", len(range(first, down, len(cluster.hollow))))
        print(f"{settings.nodes:,} nodes stand for {seconds} s:")
        print(f"  etcdmeta --endpoints {cluster.endpoint} node list")
        print(f"  http://127.0.0.1:{cluster.node.call('find_http_port')}/", flush=True)
        time.sleep(seconds)


if __name__ == "__main__":
    main()
