"""The asking side: what a node does for its own callers, by asking the owners of shards.

The entries are `writing`, `reading`, `querying` and `deletion`. Before `writing`, a request waits in `intake`.
"""
