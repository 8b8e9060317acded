"""A safe cluster around your own engine: ``ShardServer(agent_config, MyEngine(folder))``.

You write an `Engine`, which keeps shards of entries on one machine, in any format. `ShardServer` does everything
between machines, and never looks into your bytes. ``etcdmeta help shard-server`` shows how.
"""

from etcdmeta.shard_server.engine import Engine, Entry
from etcdmeta.shard_server.server import ShardServer

__all__ = ["Engine", "Entry", "ShardServer"]
