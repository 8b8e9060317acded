"""What a dashboard asks about the fleet."""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from tests.benchmarks.ingest.readers import Answer, Reader, Scope, VictoriaMetricsReader

MINUTE = 60 * 10**9


class Moment(NamedTuple):
    """The dashboard shows the times from ``start`` until before ``end``, which is just after the newest point."""

    start: int
    end: int
    host: int

    @property
    def all_hosts(self) -> Scope:
        return Scope(self.end, self.start)

    @property
    def one_host(self) -> Scope:
        return Scope(self.end, self.start, tags={"host": f"host-{self.host:04}"})


class Question(NamedTuple):
    """``per_round``: how often it is asked between two rounds of writes.

    A round has their mean, because influxd collects its garbage only in some requests.
    """

    title: str
    ask: Callable[[Reader, Moment], Answer]
    per_round: int


def ask_panel(reader: Reader, moment: Moment) -> Answer:
    return reader.average_minutes(moment.one_host, 5)


def ask_last_minutes(reader: Reader, moment: Moment) -> Answer:
    return _read(reader, moment._replace(start=moment.end - 5 * MINUTE).one_host)


def ask_whole_host(reader: Reader, moment: Moment) -> Answer:
    return _read(reader, replace(moment.one_host, measurements=("cpu", "mem", "pod")))


def _read(reader: Reader, scope: Scope) -> Answer:
    return reader.list_times(scope) if isinstance(reader, VictoriaMetricsReader) else reader.read_points(scope)


def ask_last_values(reader: Reader, moment: Moment) -> Answer:
    return reader.find_last_values(moment.all_hosts, "host")


def ask_means(reader: Reader, moment: Moment) -> Answer:
    return reader.average_minutes(moment.all_hosts, 5)


PANEL = Question("a panel: one field of a host, as means of five minutes", ask_panel, per_round=4)
LAST_MINUTES = Question("the last five minutes of a host's CPU fields", ask_last_minutes, per_round=4)
WHOLE_HOST = Question("all values of a host", ask_whole_host, per_round=4)
LAST_VALUES = Question("the last value of each host", ask_last_values, per_round=1)
MEANS = Question("the means over all hosts", ask_means, per_round=1)
