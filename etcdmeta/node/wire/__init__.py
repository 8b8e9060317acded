"""Rows on the wire between nodes. `peers` and `server` are its two ends, and `encoding` has the formats."""
