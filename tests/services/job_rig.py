"""What the tests of jobs that move between nodes share."""

import time

from etcdmeta import admin
from etcdmeta.model.job_nodes import list_holders
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_job_runs
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.services.job_runs import read_runs
from tests.rigs.nodes import NodeRig
from tests.rigs.waiting import TIMEOUT, wait_until

OFTEN = 0.02
QUICK_TIMES = {"job_takeover": 0, "problem_look": 0.05}


class JobRig(NodeRig):
    """Its job is called means."""

    def start(self, *jobs, **options):
        """Returns when the other nodes know that this one can take the jobs."""
        (node,) = self.start_nodes(1, jobs=jobs, **options)
        self.wait_for(
            lambda now: any(each.node_id == node.node_id and each.report.can_run for each in list_holders(now))
        )
        return node

    def find_job(self):
        return next((job for job in admin.list_jobs(self.store) if job.name == "means"), None)

    def wait_for_job(self, predicate):
        found = [None]

        def is_reached():
            found[0] = self.find_job()
            return found[0] is not None and predicate(found[0])

        wait_until(is_reached, lambda: repr(found[0]))
        return found[0]

    def change_runs(self, **changes):
        """Stands for time that has passed, or for earlier runs. No node may lead the job."""
        value = encode_job_runs(read_runs(self.store, "means").model_copy(update=changes))
        put = Put(self.store.keyspace.absolute(keys.job_runs("means")), value)
        self.store.strategy.transact(Transaction((), (put,)), deadline=time.monotonic() + TIMEOUT)

    def health_warnings(self):
        """Those about jobs."""
        report = admin.health(self.store, timeout=TIMEOUT)
        return [text for text in (*report.reasons, *report.warnings) if "job" in text]
