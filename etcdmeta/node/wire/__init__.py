"""HTTP between nodes. `peers` and `server` are its two ends, `encoding` has the formats, and `access` the rights."""
