"""What the screens say about copies in doubt."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from etcdmeta.model.health import OwnerDetails, ShardStatus
from etcdmeta.model.names import name_nodes
from etcdmeta.quoting import quote_text
from etcdmeta.report.advice import Advice


def explain_doubt(owner: OwnerDetails) -> Iterator[str]:
    """What an owner in doubt does, and waits for."""
    if owner.pulls_from:
        yield (
            f"It may lack points after a crash. It takes writes, and serves when it has pulled from "
            f"{name_nodes(owner.pulls_from)}."
        )
    elif owner.awaits:
        yield (
            f"It serves, but is in doubt after a crash. If its disk is an older image, it lacks points or has deleted "
            f"ones, until it has pulled from {name_nodes(owner.awaits)}. Removing an absent owner gives up that pull."
        )
    if owner.pull_problem:
        yield f"A pull of its node has failed: {quote_text(owner.pull_problem)}."


def advise_on_pulls(statuses: Iterable[ShardStatus], max_nodes: int) -> list[Advice]:
    """For the nodes that must pull first. Those whose pulls fail come first."""
    examples: dict[int, tuple[int, OwnerDetails]] = {}
    for status in statuses:
        for owner in status.owners:
            if owner.pulls_from:
                examples.setdefault(owner.node_id, (status.shard_id, owner))
    failing = [example for _, example in sorted(examples.items()) if example[1].pull_problem]
    advice = [step for example in failing[:max_nodes] for step in _advise_on_failing_pull(*example)]
    if unaided := [node_id for node_id, (_, owner) in examples.items() if not owner.pull_problem]:
        text = f"The doubt on {name_nodes(unaided)} follows a crash, and ends by itself: no operator is needed."
        advice.append(Advice(remark=text))
    return advice


def _advise_on_failing_pull(shard_id: int, owner: OwnerDetails) -> list[Advice]:
    source = owner.pulls_from[0]
    text = (
        f"n{owner.node_id} is in doubt, and a pull has failed: {quote_text(owner.pull_problem)}. It tries again by "
        f"itself. If it cannot pull from {name_nodes(owner.pulls_from)}, mend that node. If you stop it, "
        f"n{owner.node_id} serves what it has."
    )
    removal = f"etcdmeta shard remove-owner {shard_id} {source} --force --reason 'cannot be pulled from'"
    return [Advice(remark=text), Advice(removal, f"only if neither helps; gives up what only n{source} has")]
