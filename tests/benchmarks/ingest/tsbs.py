"""Lines in the shape of "cpu-only", a use case of the Time Series Benchmark Suite (TSBS).

Each host reports every 10 s, with ten tags that are not sorted. A field is the whole part of a number that walks
between 0 and 100, in steps from the standard normal distribution. No two fields share a walk, which would help a
compressor. Arrow builds the lines, because Python would need longer for them than the servers do.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, islice
from random import Random
from statistics import NormalDist

import pyarrow as pa
import pyarrow.compute as pc

START = 1_451_606_400 * 10**9
"""The first day of 2016. Its shard group has room for 25,920 reports of each host."""
INTERVAL = 10 * 10**9
LINES_PER_REQUEST = 5000
LINES_PER_STRING = 20
FIELDS = ("user", "system", "idle", "nice", "iowait", "irq", "softirq", "steal", "guest", "guest_nice")
_REGIONS = (
    *("us-east-1", "us-west-1", "us-west-2", "eu-west-1", "eu-central-1"),
    *("ap-southeast-1", "ap-southeast-2", "ap-northeast-1", "sa-east-1"),
)


@dataclass(frozen=True)
class Load:
    """``has_strings``: every 20th line has one more field, a quoted string with spaces and a comma.

    ``racks``: the hosts take so many racks in turn, instead of one of 100 at random. Random tags come before the rack
    in a sorted key, so the hosts of a rack are scattered in the order of keys.
    """

    points: int
    hosts: int = 1000
    fields: int = len(FIELDS)
    has_strings: bool = False
    racks: int | None = None
    start: int = START

    @property
    def values(self) -> int:
        strings = self.points // LINES_PER_STRING if self.has_strings else 0
        return self.points * self.fields + strings

    def __str__(self) -> str:
        return f"{self.points:,} points × {self.fields}, {min(self.hosts, self.points):,} series"


def make_bodies(load: Load, lines_per_request: int = LINES_PER_REQUEST) -> list[bytes]:
    """The same load always has the same lines."""
    return list(iterate_bodies(load, lines_per_request))


def iterate_bodies(load: Load, lines_per_request: int = LINES_PER_REQUEST) -> Iterator[bytes]:
    lines = islice(_make_lines(load), load.points)
    if load.has_strings:
        lines = map(_add_string, lines, count(1))
    return (b"".join(islice(lines, lines_per_request)) for _ in range(0, load.points, lines_per_request))


def _make_lines(load: Load) -> Iterator[bytes]:
    rng = Random(1)
    hosts = min(load.hosts, load.points)
    keys = pa.array([_make_key(host, load.racks, rng) for host in range(hosts)], pa.string())
    first, *others = FIELDS[: load.fields]
    prefixes = [_text(f" usage_{first}="), *(_text(f"i,usage_{name}=") for name in others)]
    for report, numbers in enumerate(_walk(hosts * load.fields, rng)):
        parts = [keys]
        for field, prefix in enumerate(prefixes):
            parts += [prefix, numbers.slice(field * hosts, hosts)]
        parts.append(_text(f"i {load.start + report * INTERVAL}\n"))
        yield from pc.binary_join_element_wise(*parts, _text("")).cast(pa.binary()).to_pylist()


def _make_key(host: int, racks: int | None, rng: Random) -> str:
    region = rng.choice(_REGIONS)
    tags = {
        "hostname": f"host_{host}",
        "region": region,
        "datacenter": region + rng.choice("abc"),
        "rack": host % racks if racks else rng.randrange(100),
        "os": rng.choice(("Ubuntu16.10", "Ubuntu16.04LTS", "Ubuntu15.10")),
        "arch": rng.choice(("x64", "x86")),
        "team": rng.choice(("SF", "NYC", "LON", "CHI")),
        "service": rng.randrange(20),
        "service_version": rng.randrange(2),
        "service_environment": rng.choice(("production", "staging", "test")),
    }
    return "cpu," + ",".join(f"{name}={value}" for name, value in tags.items())


def _walk(walkers: int, rng: Random) -> Iterator[pa.Array]:
    """Yields the positions of all walkers as texts, after each step. A random byte selects the size of a step."""
    steps = pa.array([NormalDist().inv_cdf((byte + 0.5) / 256) for byte in range(256)], pa.float64())
    lowest, highest = pa.array([0, 100], pa.float64())
    positions = pa.array([rng.uniform(0, 100) for _ in range(walkers)], pa.float64())
    while True:
        choices = pa.Array.from_buffers(pa.uint8(), walkers, [None, pa.py_buffer(rng.randbytes(walkers))])
        positions = pc.add(positions, steps.take(choices))
        positions = pc.min_element_wise(pc.max_element_wise(positions, lowest), highest)
        yield positions.cast(pa.int32(), safe=False).cast(pa.string())


def _text(text: str) -> pa.Scalar:
    return pa.scalar(text, pa.string())


def _add_string(line: bytes, number: int) -> bytes:
    if number % LINES_PER_STRING:
        return line
    before, _, time = line.rpartition(b" ")
    return b'%b,note="job %d has ended, code=0" %b' % (before, number, time)
