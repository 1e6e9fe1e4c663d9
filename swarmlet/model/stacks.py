"""The history of a stack: each deployment's changes, author and outcome."""

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Author
from swarmlet.model.origins import Origin
from swarmlet.model.return_points import DataReturn
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.runtime.clock import SECOND, Instant

#: Default timeout of a deployment, in nanoseconds.
DEFAULT_TIMEOUT: Final = 600 * SECOND


class ServiceChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A service's spec before and after a deployment, as msgpack; b"" if the service was absent.

    ``registry_auth`` is the previous registry login. ``was_updating``: the update to ``before`` had
    not come to serve, or had failed before its proof, so that spec may never have worked.
    ``networks`` maps the IDs of its networks to their names at that time.
    """

    before: bytes = b""
    after: bytes = b""
    registry_auth: str = ""
    was_updating: bool = False
    networks: dict[str, str] = {}
    #: When the service was stopped, if the deployment found it so; else 0. Since format 10.
    stopped_at: Instant = Instant(0)
    #: :attr:`.VersionOutcome.run_to_outlast` of ``before``, when it was replaced. Since format 11.
    run_to_outlast: int = 0
    #: If only the canaries of a release had ``before``: the spec of the other tasks, and its
    #: registry login. Since format 11.
    stable: bytes = b""
    stable_auth: str = ""

    def edited(self, edit: Callable[[ServiceSpec], ServiceSpec]) -> "ServiceChange":
        """A copy with ``edit`` applied to each of its specs: before, after and stable."""
        return replace(
            self,
            before=edit_encoded(edit, self.before),
            after=edit_encoded(edit, self.after),
            stable=edit_encoded(edit, self.stable),
        )


def edit_encoded(edit: Callable[[ServiceSpec], ServiceSpec], encoded: bytes) -> bytes:
    return msgspec.msgpack.encode(edit(spec)) if (spec := decode_spec(encoded)) else encoded


class Deployment(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """One version of a stack. ``number`` counts from 1; ``version`` is the index of the last write.

    ``services`` must run for it to succeed, and ``changes`` has the written services by name.
    ``timeout`` is in nanoseconds, 0 for none. ``returns_to`` is the target version of a rollback; 0
    is the stack without services. ``inferred``: its client wrote services without announcing a
    deployment, as Docker's client and ``service update`` do; then all services must run.
    """

    id: str
    number: int = 0
    version: int = 0
    state: DeploymentState = DeploymentState.APPLYING
    message: str = ""
    author: Author = Author()
    started_at: Instant = Instant(0)
    written_at: Instant = Instant(0)
    ended_at: Instant = Instant(0)
    atomic: bool = False
    inferred: bool = False
    timeout: int = 0
    returns_to: int | None = None
    services: tuple[str, ...] = ()
    #: Services that are removed when the deployment succeeds.
    obsolete: tuple[str, ...] = ()
    changes: dict[str, ServiceChange] = {}
    #: A deployer began it, so the leader's writes for it must follow the stack's policy.
    by_deployer: bool = False
    #: The name of the service that made it fail; "" if no single service did. Since format 9.
    failed_service: str = ""
    #: ``message`` without Docker's phrases and task IDs, if the cluster wrote it. Since format 9.
    plain_message: str = ""
    #: What its command deployed from; for a rollback, the origin of its target. Since format 10.
    origin: Origin | None = None
    #: By service, also for those that an earlier version has deployed. Since format 10.
    service_origins: dict[str, Origin] = {}
    #: Of a rollback that returns volumes too. Since format 11.
    data: DataReturn | None = None

    @property
    def point_id(self) -> str:
        """The ID of the point from before it. A client may use its own ID for a new stack."""
        return f"{self.id}-{self.started_at:x}"

    @property
    def has_changes(self) -> bool:
        if self.data is not None:
            return True
        return any(change.before != change.after for change in self.changes.values())

    @property
    def is_rollback(self) -> bool:
        return self.returns_to is not None

    @property
    def kind(self) -> str:
        return "rollback" if self.is_rollback else "deployment"

    @property
    def began_at(self) -> Instant:
        """An alias of ``started_at``, so that deployments and plans can be treated alike."""
        return self.started_at

    @property
    def needs_rollback(self) -> bool:
        """Whether the deployment is atomic and has failed."""
        return self.atomic and self.state is DeploymentState.FAILED
