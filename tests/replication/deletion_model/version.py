"""The version of a tombstone, for a point whose version is ahead of the clock of the node that deletes.

Here `State.has` of the cluster is the point, as usual. An earlier try of the deletion has failed half way, so its
tombstone may reach any node at any moment, or never. It hides the point there from counts and exports.

Invariant: once the point is acknowledged, each owner that may be asked reports its version, or that tombstone, which
the deletion then sends along. One answer must be enough, because the deletion skips silent owners. This search has no
damage and no restores.
"""

from typing import NamedTuple

from tests.replication import model
from tests.replication.deletion_model.tombstone import Setting
from tests.replication.model_search import search

INGREDIENTS = {
    "counts report the version of rows": Setting(),
    "counts report newer tombstones": Setting(),
    "fetch after the last page": Setting(),
    "consistent read before the count": Setting(),
}


class State(NamedTuple):
    cluster: model.State
    first_owners: frozenset
    """The serving owners in a cache that lags."""
    hiding: frozenset = frozenset()
    """The nodes that have the tombstone of the earlier try."""
    fetched: frozenset = frozenset()
    """The targets of copies that need not fetch the tombstones of their source again."""


def export_steps(s, source, target, exported, without):
    """The gate of the source admits the target, which can ask for either. ``exported``: the cluster after an export."""
    copy = s.cluster.owners[target]
    hiding = s.hiding | {target} if source in s.hiding else s.hiding
    with_tombstones = s._replace(cluster=exported.set(target, owners=copy), hiding=hiding, fetched=s.fetched | {target})
    yield ("fetch tombstones", source, "to", target), with_tombstones
    if source in s.hiding:
        exported = exported.set(target, owners=copy._replace(exported=False))
    fetched = s.fetched if without == "fetch after the last page" else s.fetched - {target}
    yield ("export", source, "to", target), s._replace(cluster=exported, fetched=fetched)


def node_steps(s, n, setting):
    if s.cluster.is_acknowledged:
        yield ("store the earlier tombstone", n), s._replace(hiding=s.hiding | {n})
    for step, cluster in model.node_steps(s.cluster, n, setting.attempts, setting.without, has_damage=False):
        match step:
            case "export", source, "to", _:
                yield from export_steps(s, source, n, cluster, setting.without)
            case "install", _ if n not in s.fetched:
                continue
            case "install" | "fail", _:
                yield step, s._replace(cluster=cluster, fetched=s.fetched - {n})
            case "drop" | "lose disk", _:
                yield step, s._replace(cluster=cluster, hiding=s.hiding - {n}, fetched=s.fetched - {n})
            case _:
                yield step, s._replace(cluster=cluster)


def steps(s, setting):
    for step, cluster in model.router_steps(s.cluster, without=None):
        yield step, s._replace(cluster=cluster)
    for n in range(setting.nodes):
        yield from node_steps(s, n, setting)


def reports_version(s, n, without):
    if n in s.hiding:
        return without != "counts report newer tombstones"
    return s.cluster.has[n] and without != "counts report the version of rows"


def is_wrong(s, without):
    asked = s.first_owners if without == "consistent read before the count" else s.cluster.serving()
    return s.cluster.is_acknowledged and not all(reports_version(s, n, without) for n in asked)


def check(setting):
    first = [State(cluster, cluster.serving()) for cluster in setting.first_clusters()]
    return search(first, lambda s: steps(s, setting), lambda s: is_wrong(s, setting.without))
