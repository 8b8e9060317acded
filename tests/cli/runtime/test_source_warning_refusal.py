"""A command that goes on for long names a refusal, even if the outage began with another cause."""

from types import SimpleNamespace

from etcdmeta.cli.runtime.source_warning import SourceWarning
from etcdmeta.errors import Unauthenticated, Unavailable


def test_a_refusal_is_named_once_in_each_outage():
    notes = []
    warning = SourceWarning(lambda text, _level: notes.append(text))
    warning.begin("etcd is away", is_cut_off=True, hold=False)
    away, refused = Unavailable("away"), Unauthenticated("refused", remedy="write the file")
    for problem in (away, refused, away, refused, None, refused):
        warning.update(SimpleNamespace(state="stale" if problem else "live", problem=problem, generation=7))
    refusal = "cut off from etcd after generation 7: refused; write the file"
    assert notes == ["etcd is away", refusal, "the data is current again, at generation 7", refusal]
