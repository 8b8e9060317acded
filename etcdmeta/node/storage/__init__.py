"""The node's side of the author's storage.

`base` is what the author implements. `shards` is its only caller: `forms` makes both kinds of storage take batches,
`checked` notices damage in the answers, and `calls` runs each call in its turn, in a thread. What the node knows about
a shard is in its `shard_state`, and the `catalog` has those of all shards.
"""
