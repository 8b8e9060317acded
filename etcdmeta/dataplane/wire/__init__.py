"""HTTP between nodes, whatever the bodies contain.

`port` and `client` are its two ends. `handling` has the steps of a handler, `encoding` the formats, `access` the
rights, and `reachability` the probes.
"""
