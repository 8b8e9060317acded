"""Refuses the arguments of a `ShardServer` whose mistakes would otherwise show late, or never."""

from __future__ import annotations

import inspect

from etcdmeta.errors import ConfigurationInvalid, ShardDamaged
from etcdmeta.shard_server.engine import Engine

_UNUSED_SHARD_ID = 0


def check_engine(engine: object) -> None:
    kind = type(engine).__name__
    if not isinstance(engine, Engine) or not hasattr(engine, "folder"):
        raise ConfigurationInvalid(
            f"invalid engine of the type {kind}",
            value=kind,
            rule="it is an object of a subclass of Engine, whose constructor calls super().__init__(folder)",
            remedy="pass MyEngine(folder)",
        )
    for name in sorted(Engine.__abstractmethods__):
        if _is_async(getattr(engine, name)):
            raise ConfigurationInvalid(
                f"{kind}.{name} is async",
                value=name,
                rule="the methods of an engine block, and run in threads",
                remedy="define it without async",
            )
    _check_size_of_missing_shard(engine)


def _check_size_of_missing_shard(engine: Engine) -> None:
    """With a size of 0 for a missing shard, everything may seem to work, but lost files would never be noticed."""
    try:
        size = engine.size(_UNUSED_SHARD_ID)
    except ShardDamaged:  # All shards may share a damaged file, and only a running node can heal them.
        return
    except FileNotFoundError:
        result = "raises FileNotFoundError"
    else:
        if size is None:
            return
        result = f"returns {size!r}"
    raise ConfigurationInvalid(
        f"{type(engine).__name__}.size {result} for shard {_UNUSED_SHARD_ID}, which does not exist",
        value="size",
        rule="None is how the node notices new shards and lost files",
        remedy="return None for a shard that does not exist",
    )


def check_on_failure(on_failure: object) -> None:
    if on_failure is not None and (not callable(on_failure) or _is_async(on_failure)):
        raise ConfigurationInvalid(
            "invalid value for on_failure",
            value=type(on_failure).__name__,
            rule="it is a plain function, which runs in a thread",
            remedy="define it as `def on_failure(error): …`, without async",
        )


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
