"""Write, read and delete points on four reference nodes with Parquet and SQLite files, through both routers, while
shards move, files are damaged, the load surges, and disks, nodes, caches, clocks and etcd fail. Check all the time that
every serving owner, read, selection and count has every acknowledged point and no wrong one, that no answer has a
deleted point, and that each damage heals. Check at the end that the cluster becomes OK by itself, and that no owner's
files have a deleted value."""

import argparse
import logging
import math
import os
import secrets
import shutil
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

from etcdmeta import MetaStore, errors
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.model.durations import DAY
from etcdmeta.testing.proxy import Proxy
from tests.points_campaign import node as node_program
from tests.points_campaign.availability import Availability, format_availability
from tests.points_campaign.cells import format_cells, make_decks
from tests.points_campaign.checker import Checker, find_unsettled
from tests.points_campaign.clients import DATABASE, ROUTER_ACTOR, NodeClient, RouterClient
from tests.points_campaign.collectors import RETENTION, Collectors
from tests.points_campaign.faults import LANES, Faults
from tests.points_campaign.joining import MergeCounts, format_joining
from tests.points_campaign.stage import Stage
from tests.points_campaign.stalled_reader import write_wide_points
from tests.points_campaign.writers import LaneLogs, Overload, make_steady_writers

ROUND_SECONDS = 300
"""Each round has a new cluster, because a check reads all points."""
CHECK_SECONDS = 1.0
COLD_AGE = 5 * DAY
NODE_OPTIONS = ("--ttl", "5s", "--grace", "1")


class Round:
    """One cluster, from its start to the last count."""

    def __init__(self, folder, seed, options, decks):
        self.folder, self.seed, self.options, self.decks = folder, seed, options, decks
        self.recovery_seconds = None
        self.availability = Availability()

    def note(self, text):
        line = f"{time.strftime('%H:%M:%S')} {text}\n"
        print(line, end="", file=sys.stderr, flush=True)
        with (self.folder / "events.log").open("a") as log:
            log.write(line)

    def run(self, seconds):
        with ExitStack() as resources:
            self._start(resources)
            began = time.time()
            with ExitStack() as writing:
                for writer in self.writers:
                    writing.enter_context(writer)
                writing.enter_context(self.merge_counts.running())
                writing.enter_context(self.collectors.running())
                with self.faults.running(self.seed, self.options.only):
                    for _ in self._keep_checking(seconds):
                        time.sleep(CHECK_SECONDS)
                if not self.checker.findings:
                    self.checker.findings.extend(self.availability.find_idle_routers(since=began))
                    self.checker.findings.extend(self.collectors.find_idle(since=began))
                    self.checker.findings.extend(self.checker.find_unanswered())
                    if "delete" in (self.options.only or LANES):
                        self.checker.findings.extend(self.checker.find_idle_deletions())
                self._check_progress()
            self._wait_until_settled(self.checker.find_remains)  # the last writes may have marked an owner
            if not self.checker.findings:
                self.checker.check_at_rest(self.clients)
            self._collect_figures()

    def _start(self, resources):
        replicas = 2 if self.seed % 3 else None
        self.note(f"starting a cluster: seed {self.seed}, {replicas or 'default'} replicas, in {self.folder}")
        etcd = resources.enter_context(Cluster(3, unsafe_no_fsync=True, extra_args=["--heartbeat-interval=200"]))
        program = [*node_program.PROGRAM, *(["--without", self.options.without] if self.options.without else [])]
        nodes = resources.enter_context(reference_nodes(4, self.folder, program=program))
        *direct, delegate = nodes
        proxies = {node: [resources.enter_context(Proxy(member)) for member in etcd.endpoints] for node in direct}
        lease = PortLease("127.0.0.1", len(nodes))
        resources.callback(lease.release)
        metrics = {node: f"127.0.0.1:{port}" for node, port in zip(nodes, lease.ports, strict=True)}
        self.merge_counts = MergeCounts(list(metrics.values()))
        options = {node: (*NODE_OPTIONS, "--metrics", metrics[node]) for node in nodes}
        for node in direct:
            node.start("--endpoints", ",".join(proxy.address for proxy in proxies[node]), *options[node], wait=False)
        delegate.start("--join", ",".join(node.agent for node in direct), "--delegate", *options[delegate], wait=False)
        for node in nodes:
            node.wait_until_ready()
        self.note(", ".join(f"{node.folder.name} is node {node.id}" for node in nodes) + " (through agents)")
        self.store = resources.enter_context(MetaStore.open(etcd.endpoints, actor="campaign"))
        self.store.create_database(DATABASE, duration=RETENTION, replicas=replicas, group_duration="1d", timeout=60)
        router_proxies = [resources.enter_context(Proxy(member)) for member in etcd.endpoints]
        self.clients = [*map(NodeClient, nodes), _open_router(router_proxies, resources)]
        self.writers = make_steady_writers(self.clients, self.folder, self.availability, self.seed)
        self.overload = Overload(self.clients, self.folder, self.availability, self.seed)
        # A stopped node misses no write of these shards, so no ordinary catch-up heals their damage by the way.
        for writer in 5 * self.writers:
            writer.write(COLD_AGE)
        lane_logs = LaneLogs.create(self.folder)
        write_wide_points(lane_logs.wide, self.clients[0])
        logs = [log.path for log in lane_logs] + [writer.log for writer in self.writers + self.overload.writers]
        self.checker = Checker(self.store, logs, {node.id: node.shards for node in nodes}, self.availability)
        self.collectors = Collectors(nodes, lane_logs.collectors, self.checker.findings, self.seed)
        self.stage = Stage(self.store, nodes, self.checker, self.note, self.options.patience)
        self.faults = Faults(
            etcd,
            self.stage,
            self.decks,
            proxies=proxies,
            router_proxies=router_proxies,
            clients=self.clients,
            overload=self.overload,
            logs=lane_logs,
        )

    def _keep_checking(self, seconds):
        """Yields after each check, until the time is over or something is found."""
        end = time.monotonic() + seconds
        while not self.checker.findings and time.monotonic() < end:
            self.checker.check_running()
            self.checker.findings.extend(self.faults.find_crashes())
            yield

    def _check_progress(self):
        self.note("no more faults, and no operator")
        started, sizes = time.monotonic(), {writer.log: writer.log.stat().st_size for writer in self.writers}
        self._wait_until_settled(
            lambda: [f"{log.stem} gets no acknowledgement" for log, size in sizes.items() if log.stat().st_size == size]
        )
        if not self.checker.findings:
            self.recovery_seconds = time.monotonic() - started
            self.note(f"OK after {self.recovery_seconds:.0f} s")

    def _wait_until_settled(self, find_more=list):
        reasons = []
        for _ in self._keep_checking(self.options.patience):
            try:
                reasons = find_unsettled(self.store.read_consistent()) + find_more()
            except (errors.Unavailable, errors.WaitTimedOut) as error:
                reasons = [error.message]
            if not reasons:
                return
            time.sleep(CHECK_SECONDS)
        if not self.checker.findings:
            self.checker.findings.append(f"not OK {self.options.patience:g} s after the faults: {'; '.join(reasons)}")

    def _collect_figures(self):
        history = self.availability.history = self.store.history(limit=None, timeout=60)
        (self.folder / "history.log").write_text("".join(f"{entry!r}\n" for entry in history))
        commands = Counter(entry.command for entry in history if not entry.void)
        writers = self.writers + self.overload.writers
        self.figures = self.checker.figures + Counter(
            acknowledged=sum(writer.acknowledged for writer in writers),
            unacknowledged=sum(writer.unacknowledged for writer in writers),
            deleted=len(self.checker.fates.list_deleted(before=time.monotonic())),
            marks=commands["mark missed writes"],
            catch_ups=commands["begin catch-up"],
            copies=commands["finish copy"],
            damage_reports=commands["report damage"],
        )
        self.figures += self.collectors.figures + self.merge_counts.figures


def _open_router(proxies, resources):
    """It has a store of its own, so that its cache can lag while that of the checker does not."""
    endpoints = [proxy.address for proxy in proxies]
    store = resources.enter_context(MetaStore.open(endpoints, actor=ROUTER_ACTOR, sync=False))
    return resources.enter_context(closing(RouterClient(store)))


def print_figures(rounds, seconds):
    total = sum((each.figures for each in rounds), Counter())
    events = sum((each.stage.counts for each in rounds), Counter())
    cells = sum((each.stage.cells for each in rounds), Counter())
    recoveries = ("not seen" if each.recovery_seconds is None else f"{each.recovery_seconds:.0f} s" for each in rounds)
    print(
        f"points:   {total['acknowledged']:,} acknowledged, {total['missing']:,} missing on a serving owner; "
        f"{total['unacknowledged']:,} not acknowledged; {total['wrong']:,} wrong in a read or a file",
        f"small:    {total['small writes']:,} requests acknowledged, {total['busy small writes']:,} refused as busy, "
        f"{total['failed small writes']:,} failed; {total['invalid small writes']:,} refused as they must be, "
        f"{total['abandoned small writes']:,} abandoned",
        f"joined:   {format_joining(total)}",
        f"reads:    {total['reads']:,} answered, {total['refused reads']:,} refused",
        f"selected: {total['selections']:,} answered, {total['refused selections']:,} refused",
        f"counts:   {total['counts']:,} answered, {total['refused counts']:,} refused; of {total['counted points']:,} "
        f"points in them, {total['exactly counted points']:,} were in groups with only one right count",
        f"deleted:  {total['deleted']:,} points by {total['deletions']:,} deletions; {total['refused deletions']:,} "
        f"tries failed; {total['points on deleted keys']:,} later points on deleted keys were acknowledged",
        *format_availability([each.availability for each in rounds]),
        f"excused:  {total['excused reads']} incomplete reads and {total['excused copies']} incomplete files, "
        "between a fault without a trace and the next verification",
        f"damage:   {cells.total()} faults of {len(cells)} kinds",
        *(f"          {line}" for line in format_cells(cells)),
        f"events:   {', '.join(f'{count} {kind}' for kind, count in sorted(events.items())) or 'none'}",
        f"commits:  {total['marks']} marks, {total['catch_ups']} catch-ups begun, {total['copies']} copies finished, "
        f"{total['damage_reports']} reports of damage",
        f"checks:   {total['checks']:,} of {total['files']:,} files; skipped: {total['unread']} locked, moved or "
        f"damaged files, {total['checks without etcd']} checks without etcd",
        f"OK again: {', '.join(recoveries)} (for each round, after its last fault)",
        f"cost:     {seconds:.0f} s, {sum(os.times()[:4]) / seconds:.2f} cores",
        f"findings: {len(rounds[-1].checker.findings)}",
        sep="\n",
        flush=True,
    )


def positive(text):
    if not 0 < float(text) < math.inf:
        raise ValueError(text)
    return float(text)


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak points", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=positive, default=5.0, help="duration of the faults (default: 5)")
    add("--seed", type=int, default=secrets.randbits(32), help="determines the faults, but not how they interleave")
    add("--only", nargs="+", default=[], choices=LANES, help="cause only these events, with short rests")
    add("--without", choices=node_program.REMOVALS, help="remove a rule of the protocol: the run should fail")
    add("--patience", type=positive, default=180.0, help="seconds to heal, and to become OK (default: 180)")
    options = parser.parse_args()
    logging.getLogger("etcdmeta").setLevel(logging.ERROR)
    print(f"seed {options.seed}: repeat this run with --seed={options.seed}", flush=True)
    started, count, rounds = time.monotonic(), math.ceil(60 * options.minutes / ROUND_SECONDS), []
    decks = make_decks(options.seed)
    for number in range(count):
        folder = Path(tempfile.mkdtemp(prefix="etcdmeta-points-"))
        rounds.append(Round(folder, options.seed + number, options, decks))
        rounds[-1].run(60 * options.minutes / count)
        print(f"--- totals after round {number + 1} of {count}")
        print_figures(rounds, time.monotonic() - started)
        if findings := rounds[-1].checker.findings:
            print(*findings, f"the logs and files are in {folder}", sep="\n")
            return 1
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
