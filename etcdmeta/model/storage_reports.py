"""`ProblemReports`: where the checks of a node's disk say what they have found."""

from typing import Protocol

from etcdmeta.model.entities import StorageProblemKind


class ProblemReports(Protocol):
    """What those checks need of an `Agent`, which describes the methods."""

    def report_storage_problem(self, kind: StorageProblemKind, detail: str = "") -> None: ...

    def clear_storage_problem(self, kind: StorageProblemKind) -> None: ...
