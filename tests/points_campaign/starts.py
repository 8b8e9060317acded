"""Starts of a node that may refuse, because it has lost the file of its gate."""

from etcdmeta.cli.runtime.exit_codes import ERROR_EXIT_CODES
from etcdmeta.errors import Defect
from tests.points_campaign.stage import ETCD_IS_AWAY, Finding

WAY_OUT = "--shard-files"
_EXIT_CODES_WITHOUT_ETCD = {code for kind, code in ERROR_EXIT_CODES if kind in ETCD_IS_AWAY}


def try_to_start(node, *options):
    """The ``options`` apply only to this start."""
    usual = node.arguments
    node.arguments = [*usual, *options]
    try:
        node.start()
    except Defect:
        return False
    finally:
        node.arguments = usual
    return True


def require_etcd_was_away(node):
    """For a start that has failed. A node needs etcd to make a new file for its gate."""
    if node.exit_code not in _EXIT_CODES_WITHOUT_ETCD:
        raise Finding(f"node {node.id} does not start, and no advice helps: {node.last_output()}")


def can_others_serve(snapshot, node):
    shards = (shard for _, shard, _ in snapshot.shards_of(node.id))
    return all(any(owner.node_id != node.id for owner in shard.intact_owners()) for shard in shards)
