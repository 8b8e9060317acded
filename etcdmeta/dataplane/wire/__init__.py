"""HTTP between nodes, whatever the bodies contain. `port` and `client` are its two ends."""
