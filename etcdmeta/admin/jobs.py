"""Lists, pauses and resumes the jobs that the nodes' programs have added. No node needs to run."""

from __future__ import annotations

from etcdmeta.admin.hints import names_cluster
from etcdmeta.admin.prepared import PreparedChange
from etcdmeta.commands.job import PauseJob, ResumeJob
from etcdmeta.errors import JobNotFound
from etcdmeta.model.jobs import check_name
from etcdmeta.model.names import list_some
from etcdmeta.report.jobs import ClusterJobItem, ClusterJobs, make_job_item, read_jobs
from etcdmeta.store import MetaStore
from etcdmeta.store.preparation import before_commit
from etcdmeta.store.reading import require_cluster


@names_cluster
def list_jobs(store: MetaStore, *, timeout: float | None = None) -> list[ClusterJobItem]:
    """What ``etcdmeta job list`` shows. Raises `Unavailable`, and `PermissionDenied` if the runs cannot be read."""
    found = _read(store, timeout)
    if found.unread is not None:
        raise found.unread
    return [make_job_item(job) for job in found.jobs]


@names_cluster
def prepare_job_pause(
    store: MetaStore, *names: str, reason: str = "", force: bool = False, timeout: float | None = None
) -> PreparedChange:
    """Keep jobs from running until they are resumed. The notices of the outcomes name the nodes that may not obey.

    Raises `JobNotFound`, unless ``force`` allows a name that no node has reported yet.
    """
    for name in names:
        check_name(name)
    if not force:
        _require_jobs(store, names, timeout, "to pause a job that no node has reported yet, add --force")
    return PreparedChange(store, [PauseJob(name=name, reason=reason) for name in dict.fromkeys(names)])


@names_cluster
def prepare_job_resume(store: MetaStore, *names: str, timeout: float | None = None) -> PreparedChange:
    """End the pause of jobs, and their wait after failures or crashes. Raises `JobNotFound`."""
    for name in names:
        check_name(name)
    _require_jobs(store, names, timeout, "`etcdmeta job list` shows which are paused")
    return PreparedChange(store, [ResumeJob(name=name) for name in dict.fromkeys(names)])


def _read(store: MetaStore, timeout: float | None) -> ClusterJobs:
    deadline = store.internal.deadline(timeout)
    with before_commit():
        return read_jobs(store, require_cluster(store, store.read_consistent(timeout)), deadline)


def _require_jobs(store: MetaStore, names: tuple[str, ...], timeout: float | None, remedy: str) -> None:
    """After a typing error, the operator would take a job for paused that goes on."""
    found = _read(store, timeout)
    known = [job.name for job in found.jobs]
    for name in names:
        if name in known:
            continue
        if found.unread is not None:
            raise found.unread
        listed = f"these are known: {list_some(known)}" if known else "no job is known"
        raise JobNotFound(
            f"no job is named {name!r}",
            value=name,
            rule="; ".join([listed, *found.describe_gaps()]),
            remedy=remedy,
        )
