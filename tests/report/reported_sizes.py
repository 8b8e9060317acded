"""Reports sizes in the name of a node that has no files."""

from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.model.size_record import page_of


def report_sizes(store, node_id, sizes):
    """``sizes``: the bytes of the node's copies, by shard id."""
    for command in ReportSizes.split(node_id, store.snapshot().position.epoch, set(map(page_of, sizes)), sizes):
        store.execute(command)
