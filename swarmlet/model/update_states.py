"""The states of a service's update. Commands read them without loading the stored objects."""

import enum


class UpdateState(enum.StrEnum):
    UPDATING = "updating"
    PAUSED = "paused"
    COMPLETED = "completed"
    ROLLBACK_STARTED = "rollback_started"
    ROLLBACK_PAUSED = "rollback_paused"
    ROLLBACK_COMPLETED = "rollback_completed"

    @property
    def in_progress(self) -> bool:
        """Whether tasks are being replaced, by an update or a rollback."""
        return self in {UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED}

    @property
    def paused(self) -> bool:
        """Whether the update or rollback is paused until a user acts."""
        return self in {UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED}
