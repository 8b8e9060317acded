"""A node's work on its copies of shards: copying, catching up, healing, verifying, merging and deleting.

A database imports what it needs from `copying`, which starts all six jobs.
"""
