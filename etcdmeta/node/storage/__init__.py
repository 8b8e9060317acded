"""The node's side of the author's storage.

`base` is what the author implements, and `shards` is the entry for the layers above. `forms` makes both kinds of
storage take batches, and `checked` notices damage in the answers. What the node knows about a shard is in its
`shard_state`, which the `catalog` keeps.
"""
