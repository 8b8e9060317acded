"""A small clustered time-series database on etcdmeta, as an example to copy: ``python -m etcdmeta.reference --help``.

It uses only the public API. Read `node` first. `storage` keeps one SQLite file for each shard, `line_protocol` reads
and writes InfluxDB's text format, and ``__main__`` starts a node together with its agent.

Its port has neither TLS nor passwords, and a read holds its whole result in memory. Keep it on a private network.
"""
