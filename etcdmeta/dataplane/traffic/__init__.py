"""What a node counts and reports about the requests of its clients: metrics, its load, and lasting failures."""
