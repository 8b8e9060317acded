"""Asks the owners of shards: several shards at a time, and the next owner when one fails or is slow."""
