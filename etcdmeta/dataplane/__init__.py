"""The half of a node that knows no rows. It moves the data of any engine between nodes, and never looks into them.

`base_node` starts and stops the parts. A request takes them in this order: `asking` chooses an owner, `wire` reaches
it, its `write_queue` limits what waits there, and `storage` calls its engine. Nothing here is public.

The parts log as ``etcdmeta.node``, because an operator sees one node.
"""
