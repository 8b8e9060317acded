"""`FollowerConfig`: the follower's timeouts, retry delays and limits.

They decide, for example, how soon a frozen etcd member is abandoned, and how soon a store is up to date again after a
network partition. In addition, gRPC has options that decide how soon a dead connection is detected and opened again:
see `etcdmeta.consensus.channels`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.seconds import is_number

DEFAULT_RECONNECT_DELAY = 1.0


@dataclass(frozen=True, slots=True)
class FollowerConfig:
    """All times are seconds. "Failure modes" in schemas/README.md has the rules that they tune."""

    fallback_endpoints: int = 0
    """The follower never starts with these last endpoints. After an error it takes them in turn like the others."""

    # Timeouts of requests
    page_timeout: float = 30.0
    """For each page of a list."""
    request_timeout: float = 5.0
    """For a read."""
    watch_open_timeout: float = 5.0
    """From opening a watch until etcd confirms it."""

    # Detecting a member that no longer delivers events. A probe reads ``state/generation`` from the watched member.
    probe_after_silence: float = 3.0
    """A probe is sent after the watch has been silent for this time."""
    probe_timeout: float = 2.0
    """After a slow answer, a probe gets twice the time of that answer, up to ``request_timeout``."""
    probe_retry_delay: float = 0.5
    """From a failed probe to the next one, and between probes while a caller waits for a late watch."""
    max_probe_failures: int = 3
    """After this number of failed probes in a row the follower switches to another member."""
    stall_timeout: float = 5.0
    """The follower switches to another member if a probe has seen a newer commit that the watch does not deliver for
    this time. The timeout doubles for each watch in a row that was given up for this reason."""

    ephemeral_check_interval: float = 60.0
    """How often the snapshot's ephemeral keys are compared with etcd. A lost event of theirs leaves no gap in the
    generation, so nothing else would notice it. In a large cluster, the interval grows with the live nodes."""
    max_held_events: int = 100_000
    """If more events arrive before a new watch is verified, the follower lists all records instead."""

    # Delays before the next attempt. Each delay is random between 0 and the given maximum.
    max_switch_delay: float = 0.05
    """Maximum delay after each of the first failures, until every member was tried once."""
    backoff_base: float = 0.5
    """Maximum delay once every member has been tried. It doubles with every further failure."""
    reconnect_delay: float = DEFAULT_RECONNECT_DELAY
    """The delay stops growing here while members are unreachable, because such attempts cost them next to nothing. It
    starts over after the follower has been live for the same time."""
    backoff_max: float = 30.0
    """The delay stops growing here for attempts that are costly: lists, and requests that were refused."""
    backoff_reset_after: float = 120.0
    """The delays of costly attempts start over after the follower has been live for this time."""

    def __post_init__(self) -> None:
        if not is_number(self.reconnect_delay) or not 0 < self.reconnect_delay < math.inf:
            raise ConfigurationInvalid(
                f"invalid reconnect delay: {self.reconnect_delay!r}",
                value=self.reconnect_delay,
                rule="the reconnect delay is a number of seconds, finite and greater than 0",
                remedy=f"leave it out to use {DEFAULT_RECONNECT_DELAY:g} s",
            )
