"""A transfer that ignores its job's ticket is reported, if the gates could have used one."""

import copy
import dataclasses
import logging
from contextlib import ExitStack

import pytest

from etcdmeta.model.states import OwnerStatus
from etcdmeta.replication import Gate
from tests.copies.shard_files import copying_node, folder_of, make_transfer, rig_with_files
from tests.rigs.transfers import DirectoryTransfer


@pytest.mark.parametrize(
    ("use_job", "gated_nodes", "is_reported"),
    [
        pytest.param(repr, (1, 2), True, id="ignored"),
        pytest.param(lambda job: job.ticket, (1, 2), False, id="used"),
        pytest.param(lambda job: copy.copy(job).ticket, (1, 2), False, id="used in a copy of the job"),
        pytest.param(
            lambda job: dataclasses.replace(job).ticket,
            (1, 2),
            False,
            id="used in a changed job",
            marks=pytest.mark.soak,
        ),
        pytest.param(repr, (2,), False, id="source without a gate"),
        pytest.param(repr, (), False, id="no gates"),
    ],
)
def test_ignored_ticket_is_logged(local, tmp_path, caplog, use_job, gated_nodes, is_reported):
    class MyTransfer(DirectoryTransfer):
        async def copy(self, job):
            use_job(job)
            await super().copy(job)

    def open_gate(node):
        def exists(shard_id):
            return (folder_of(place, node) / str(shard_id)).exists()

        return Gate(place.store, node, tmp_path / f"gate-{node}", shard_exists=exists)

    place = rig_with_files(local, tmp_path)
    with ExitStack() as stack:
        gates = {node: stack.enter_context(open_gate(node)) for node in gated_nodes}
        with copying_node(place, 2, make_transfer(place, 2, MyTransfer), gate=gates.get(2)):
            place.store.begin_copy(1, 1, 2)
            place.wait_status(2, OwnerStatus.ACTIVE)
    logged = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
    assert [message.partition(",")[0] for message in logged] == ["MyTransfer.copy did not use job.ticket"] * is_reported
