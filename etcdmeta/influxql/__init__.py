"""InfluxQL, the language of InfluxDB 1.x: from text to commands, and from snapshots to results.

`parser` turns text into `statements`, with the help of `scanner` and `clauses`. `show` answers the statements that
read, and `results` encodes the answers. `etcdmeta.store.query` executes statements. `deletions` tells a database which
points a statement deletes.

The parser is a recursive descent without a library, because its errors must be InfluxDB's: which words were expected,
in which order. ``tests/influxdb_server/queries.txt`` compares them with a real server.
"""
