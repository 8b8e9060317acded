"""Commands that add a node to the cluster require the right to join, in addition to the right to execute."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from etcdmeta.agent.authorization import METHOD_RIGHTS, Access, CertificateAuthorizer, Right, Rules
from etcdmeta.agent.service.dispatcher import adds_node
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.join import JoinNode
from etcdmeta.commands.node import AddNode
from etcdmeta.errors import PermissionDenied
from etcdmeta.rpc.commands import COMMANDS
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import MetaStore, new_operation_id
from tests.agent.client import SECONDS, expect_error

if TYPE_CHECKING:
    from etcdmeta.commands.base import Command
    from tests.agent.conftest import Agents

MEMBERSHIP_COMMANDS = (
    JoinNode(host="h9:1", identity_hash=b"\x01" * 32, cluster_id=1, epoch=1),
    AddNode(host="h9:1", cluster_id=1, epoch=1),
    AddNode(host="h9:1", identity_hash=b"\x01" * 32, cluster_id=1, epoch=1),
)


class Allowed:
    """Grants certain rights to every caller."""

    def __init__(self, *rights: Right) -> None:
        self._rights = rights

    def check(self, method: str, context: object) -> Access:
        if METHOD_RIGHTS[method] not in self._rights:
            raise PermissionDenied(
                f"ops is not allowed to {METHOD_RIGHTS[method].value} at this agent ({method})", value="ops"
            )
        return Access("ops", frozenset(self._rights), sees_secrets=True)


@pytest.mark.parametrize("command", MEMBERSHIP_COMMANDS, ids=["join node", "add node", "add node, identity"])
def test_adding_a_node_requires_both_rights(agents: Agents, command: Command) -> None:
    executes = agents.add(authorise=Allowed(Right.READ, Right.EXECUTE))
    both = agents.add(authorise=Allowed(*Right))
    joins = agents.add(authorise=Allowed(Right.READ, Right.JOIN))
    for commands in ((command,), (CreateDatabase(name="beside"), command)):
        error, _ = expect_error(lambda: executes.execute(*commands))  # noqa: B023
        assert isinstance(error, PermissionDenied)
        assert "not allowed to join" in error.message
        error, _ = expect_error(lambda: joins.execute(*commands))  # noqa: B023
        assert isinstance(error, PermissionDenied)
        assert "not allowed to execute" in error.message
    snapshot = agents.stores[0].read_consistent()
    assert (snapshot.nodes(), snapshot.find_database("beside")) == ((), None)
    executes.create("metrics")
    assert both.execute(command).outcomes[0].changed
    (entry, *_) = agents.stores[0].history(limit=1)
    assert entry.actor.endswith(", ops")
    assert [node.host for node in agents.stores[0].read_consistent().nodes()] == ["h9:1"]


def test_a_store_adds_a_node_only_through_an_agent_that_allows_it(agents: Agents) -> None:
    agents.add(authorise=Allowed(Right.READ, Right.EXECUTE))
    agents.add(authorise=Allowed(*Right))
    without_right, with_right = (
        MetaStore.open(f"agent://{served.address}", timeout=SECONDS) for served in agents.served
    )
    with without_right, with_right:
        with pytest.raises(PermissionDenied, match="not allowed to join"):
            without_right.add_node("h1:1")
        with_right.add_node("h1:1")
        assert [node.host for node in with_right.read_consistent().nodes()] == ["h1:1"]


def test_without_tls_everybody_may_add_nodes(agents: Agents) -> None:
    client = agents.add(authorise=CertificateAuthorizer(Rules(), None))
    assert client.execute(MEMBERSHIP_COMMANDS[0]).outcomes[0].changed


def test_no_other_command_requires_the_right_to_join() -> None:
    def request_for(name: str) -> pb.ExecuteRequest:
        return pb.ExecuteRequest(operations=[pb.Operation(id=new_operation_id(), command=pb.Command(name=name))])

    assert {name for name in COMMANDS if adds_node(request_for(name))} == {"join node", "add node"}
    assert not adds_node(request_for("JOIN NODE")), "an unknown command, which is refused later"
    assert not adds_node(pb.ExecuteRequest())
