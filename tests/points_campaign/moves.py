"""The lane ``move``: an operator's plans."""

from contextlib import contextmanager

from etcdmeta import errors
from etcdmeta.model.states import NodeState
from etcdmeta.placement.planners import plan_decommission
from etcdmeta.placement.rebalance import plan_rebalance


def move_shards(stage, dice):
    """Drain a node, take it back and rebalance, and so on. Some plans are aborted on their way."""
    with as_operator(stage):
        snapshot = stage.store.read_consistent()
        if any(plan.is_active for plan in snapshot.plans()):
            return
        if drained := [node for node in snapshot.nodes() if node.state == NodeState.DRAINING]:
            stage.store.undrain_node(drained[0].id)
            kind, draft = "rebalance", plan_rebalance(stage.store.read_consistent())
        else:
            kind, draft = "drain", plan_decommission(snapshot, [dice.choice(stage.nodes).id])
        if draft.moves:
            plan = stage.store.start_plan(stage.store.propose(draft).id)
            stage.count(kind, f"plan {plan.id}, {plan.moves} moves")
            if dice.random() < 0.2 and not stage.stopping.wait(dice.uniform(0, 4)):
                stage.store.abort_plan(plan.id)
                stage.count("abort", f"plan {plan.id}")


@contextmanager
def as_operator(stage):
    try:
        yield
    except errors.Defect:
        raise
    except errors.EtcdMetaError as error:
        stage.note(f"the operator's command failed: {error.message}")
