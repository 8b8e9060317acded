"""The owner's side: what a node does with its shards for routers, readers and copies, always inside its gate.

`shards` is the entry, for this node and for the wire.
"""
