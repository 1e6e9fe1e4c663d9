"""The words of a stack's history. Commands read them without loading the stored objects."""

import enum
from typing import Final


class DeploymentState(enum.StrEnum):
    #: More services will be written.
    APPLYING = "applying"
    #: All services are written, and some have not converged yet.
    CONVERGING = "converging"
    #: All services have converged; the leader checks that they keep running.
    MONITORING = "monitoring"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    #: The stack was changed again before the outcome was known.
    SUPERSEDED = "superseded"
    #: This version stands for the stack as it was before its first recorded deployment.
    UNRECORDED = "unrecorded"

    @property
    def is_open(self) -> bool:
        return self in _OPEN


_OPEN: Final = frozenset(
    {DeploymentState.APPLYING, DeploymentState.CONVERGING, DeploymentState.MONITORING}
)


class Action(enum.StrEnum):
    """What a deployment or a rollback does to one service."""

    UPDATE = "update"
    CREATE = "create"
    REMOVE = "remove"
    #: It has the earlier spec already.
    KEEP = "keep"
    #: It is a job, and is left as it is.
    SKIP_JOB = "skip-job"
    #: It is a job that has not completed, or has a schedule now: it starts no further task.
    STOP_JOB = "stop-job"
    #: It is a job that starts no task anyway, and gets the earlier spec for its next run.
    RESTORE_JOB = "restore-job"
