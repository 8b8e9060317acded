"""How rows move between copies of a shard. The jobs of `etcdmeta.copies` decide when, and call `transfer`."""
