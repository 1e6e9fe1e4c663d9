"""What a manager answers about a stack: its deployments, and the plan of a rollback.

The daemon encodes these structs, and the commands decode them. A state or an action is a plain
string, so that a command accepts the new ones of a later release.
"""

import msgspec

from swarmlet.model.json_types import Json
from swarmlet.model.naming import docker_name
from swarmlet.model.origins import Origin


class _Report(msgspec.Struct, frozen=True, rename=docker_name):
    pass


class ServiceStep(_Report, frozen=True):
    """What a deployment did to a service, or a rollback will do: a :class:`..stacks.Action`."""

    service: str
    action: str
    differences: tuple[Json, ...] = ()


class DeploymentReport(_Report, frozen=True, kw_only=True):
    """A :class:`..stacks.Deployment`. ``version`` is its number in the stack's history."""

    id: str = ""
    version: int = 0
    state: str = ""
    message: str = ""
    #: The service that made it fail; "" if no single one did, None from swarmlet 0.4 and older.
    failed_service: str | None = None
    author: Json = None
    started_at: str | None = None
    ended_at: str | None = None
    atomic: bool = False
    returns_to: int | None = None


class HistoryEntry(DeploymentReport, frozen=True, kw_only=True):
    changes: tuple[ServiceStep, ...] = ()
    origin: Origin | None = None
    #: It is a mix of two releases, even if its own changes have succeeded.
    is_halfway: bool = False


class DeploymentProgress(DeploymentReport, frozen=True, kw_only=True):
    """A deployment with what it waits for.

    ``in_release`` means that it waits only for the steps of a release.
    """

    waits_for: str = ""
    in_release: bool = False
    #: It waits only for the start of a stopped service.
    awaits_start: bool = False
    #: What keeps a rollback from writing its next service.
    next_waits_for: str = ""


class DroppedGuard(_Report, frozen=True):
    """A guard that a rollback loosens, and the plan's warning that says so."""

    #: What it guards: a route, a port or a service.
    route: str
    guard: str
    warning: str


class RollbackPlan(_Report, frozen=True, kw_only=True):
    """The steps of a rollback. ``id`` names its deployment; "" if none has begun."""

    id: str = ""
    returns_to: int
    steps: tuple[ServiceStep, ...]
    obstacles: tuple[str, ...]
    warnings: tuple[str, ...]
    #: None from swarmlet 0.4 and older.
    dropped_guards: tuple[DroppedGuard, ...] | None = None

    def services(self, *actions: str) -> list[str]:
        """The names of the services with one of these actions."""
        return [step.service for step in self.steps if step.action in actions]
