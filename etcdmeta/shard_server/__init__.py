"""The beginning of a server for engines with data of their own. Nothing here is public, and its wire may change.

It adds only entries of opaque bytes to `etcdmeta.dataplane`: `engine` is what an author implements, `owner` calls that
inside the gate, `wire` reaches other owners, `transfer` copies shards, and `server` joins them.
"""
