"""Records the formats of two reference nodes. `tests.stored.test_points` opens them."""

import time
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

from etcdmeta import MetaStore, admin
from etcdmeta.commands.damage import AcceptDamage
from etcdmeta.commands.max_size import ExpireBySize
from etcdmeta.copies.grace_file import read_periods, write_periods
from etcdmeta.demo.nodes import reference_nodes
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.stored.files import write_json
from tests.stored.recorder.commands import run
from tests.stored.shard_files import WINDOWS, find_indexed_blocks, read_digests

HOUR = 3600 * 10**9
MISSED = (2 * HOUR + 1, 7 * HOUR)
"""The times of a write that the second node misses. Its file has a gap, and its first window has had rows before."""


def record_points(endpoint):
    with (
        reference_nodes(2, Path.cwd(), program=("-m", "tests.stored.recorder.node")) as nodes,
        MetaStore.open(endpoint, timeout=TIMEOUT) as store,
    ):
        Recording(endpoint, store, *nodes).record()


def make_line(at, note):
    if at % 2:
        return f'log\\ book,host=é{at % 3} note="{note} \\"{at}\\"",ok=true {at}'
    return f"cpu,host=h{at % 3} count={at}i,load={at}.5 {at}"


class Recording:
    """The steps make databases whose shards the first node owns. Both nodes own the shard of ``replicated``."""

    def __init__(self, endpoint, store, first, second):
        self.endpoint, self.store, self.first, self.second = endpoint, store, first, second
        self.lines = {}
        """By database and time, the points that were written and not deleted."""
        self.shard_ids = {}

    def record(self):
        self.start(self.first)
        self.store_in_sqlite()
        self.interrupt_a_salvage()
        self.expire_for_size()
        self.drop_and_write_again()
        self.start(self.second)
        self.move_away()
        self.store_replicated()
        self.store_blocks_and_digests()
        self.store_runs_of_a_job()
        self.second.stop()
        self.write("replicated", MISSED, "missed")
        self.first.stop()
        self.age_grace_period()
        self.finish()

    def finish(self):
        for switch in (*Path().glob("stuck-*"), *Path().glob("fault")):
            switch.unlink()
        points = {name: self.list_lines(name) for name in self.lines}
        write_json(Path("expected.json"), {"shards": self.shard_ids, "points": points})

    # --- What the steps share

    def start(self, node):
        node.start("--endpoints", self.endpoint, "--ttl", "60s", "--services", "none", "--verify-every", "never")

    def ask(self, path, body=None, **parameters):
        url = f"http://{self.first.host}{path}?{urlencode(parameters)}"
        with build_opener(ProxyHandler({})).open(url, body, TIMEOUT) as response:
            return response.read()

    def create(self, database, replicas=1):
        self.store.create_database(database, replicas=replicas)
        (shard,) = self.store.create_shard_group(database, "autogen", at=0).shards
        self.shard_ids[database], self.lines[database] = shard.id, {}
        return shard.id

    def write(self, database, times, note="first"):
        lines = {at: make_line(at, note) for at in times}
        self.ask("/write", "\n".join(lines.values()).encode(), db=database)
        self.lines[database] |= lines

    def delete(self, database):
        statement = "DELETE FROM cpu WHERE host = 'h1' AND time < '1970-01-01T00:00:00.000000012Z'"
        answer = self.ask("/query", b"", db=database, q=statement)
        assert b"error" not in answer, answer
        del self.lines[database][4], self.lines[database][10]

    def fill(self, database):
        self.write(database, range(20))
        self.write(database, range(15, 25), "second")

    def back_up(self, database):
        Path("points.arrows").write_bytes(self.ask("/read", db=database, format="arrow"))
        write_json(Path("points.arrows.json"), self.list_lines(database))

    def list_lines(self, database):
        return [line for _, line in sorted(self.lines[database].items())]

    def wait_for_file(self, name):
        wait_until((self.first.shards / name).exists, lambda: f"{name} is missing: {self.first.last_output()}")

    # --- The steps

    def store_in_sqlite(self):
        self.create("sqlite")
        self.fill("sqlite")
        self.delete("sqlite")

    def interrupt_a_salvage(self):
        """At the end, only the file of the salvage has the points."""
        shard_id = self.create("salvaged")
        self.fill("salvaged")
        self.first.stop()
        (self.first.shards / str(shard_id) / "files.list").write_text("damaged on purpose\n")
        self.start(self.first)
        Path(f"stuck-{shard_id}").touch()

        def is_damage_known():
            try:
                self.ask("/read", db="salvaged")
            except OSError:
                return self.store.read_consistent().shard(shard_id).owners[0].damage

        wait_until(is_damage_known)
        self.store.execute(AcceptDamage(shard_id=shard_id, node_id=self.first.id))
        self.wait_for_file(f"gate.salvage/replaced/{shard_id}")

    def expire_for_size(self):
        """A group counts with at most half the max size, so it takes three to exceed that."""
        shard_id = self.create("expired")
        self.write("expired", [0, 1000 * HOUR, 2000 * HOUR])
        self.store.alter_policy("expired", "autogen", max_size="2B")
        self.store.wait_for(lambda now: all(now.copy_sizes(self.first.id).get(shard_id + n) for n in range(3)))
        self.store.execute(ExpireBySize(now=time.time_ns(), database="expired", policy="autogen", force=True))
        self.wait_for_file(f"gate.expired/{shard_id}")
        del self.lines["expired"][0]

    def drop_and_write_again(self):
        """The group has a second shard, or the drop would delete it."""
        self.store.create_database("moved", replicas=1, shards_per_group=2)
        shard_id = self.store.create_shard_group("moved", "autogen", at=0).shards[0].id
        self.shard_ids["moved"], self.lines["moved"] = shard_id, {}
        self.store.query(f"DROP SHARD {shard_id}")
        run(f"shard repair {shard_id} --yes")
        self.write("moved", range(6))
        self.wait_for_file(f"gate.drops/{shard_id}")

    def move_away(self):
        shard_id = self.shard_ids["moved"]
        self.store.begin_copy(shard_id, self.first.id, self.second.id)
        self.store.wait_for(lambda snapshot: snapshot.shard(shard_id).owner(self.second.id).serves)
        self.store.remove_owner(shard_id, self.first.id)
        self.store.wait_for(lambda now: (found := now.leftovers(self.first.id)) and shard_id in found.shard_ids)

    def store_replicated(self):
        self.create("replicated", replicas=2)
        self.fill("replicated")
        self.back_up("replicated")
        self.delete("replicated")

    def store_blocks_and_digests(self):
        shard_id, nodes = self.shard_ids["replicated"], (self.first, self.second)
        for start in range(100, 500, 100):
            self.write("replicated", range(start, start + 100))
        # The windows after the last row would have no saved digests.
        (group,) = self.store.snapshot().policy("replicated").groups()
        self.write("replicated", [MISSED[0] - 1, group.end - 1])

        def has_block_and_digests(node):
            has_block = any(len(files) > 1 for files in find_indexed_blocks(node.shards, shard_id))
            return has_block and len(read_digests(node.shards, shard_id)) == WINDOWS

        def is_fingerprint_saved():
            """A verification saves that of a window with a deletion, unless its files are merged meanwhile."""
            assert admin.verify_shards(self.store, [shard_id], timeout=TIMEOUT).is_complete
            return any(fingerprint for _, fingerprint in read_digests(self.first.shards, shard_id).values())

        wait_until(lambda: all(map(has_block_and_digests, nodes)))
        wait_until(is_fingerprint_saved)

    def store_runs_of_a_job(self):
        def describe_job():
            (job,) = run("job list")["items"]
            return job

        wait_until(lambda: describe_job()["lastSuccess"])
        Path("fault").touch()
        wait_until(lambda: "no more means" in self.first.output() + self.second.output())
        run("job pause means --reason 'it fails'")
        wait_until(lambda: (job := describe_job())["failuresInARow"] and not job["running"])
        write_json(Path("job.json"), describe_job())

    def age_grace_period(self):
        """As if the node had run for 20 hours since the move."""
        path = self.first.shards / "gate.grace"
        saved = read_periods(path)
        write_periods(path, saved._replace(periods=[period._replace(seconds=72_000.0) for period in saved.periods]))
