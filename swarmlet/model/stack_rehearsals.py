"""The record of a rehearsal: a deployment that is tried on a copy of a stack and of its data."""

import enum
from typing import Final

import msgspec

from swarmlet.model.objects import Author, Network
from swarmlet.model.serving import ServingRule
from swarmlet.model.stack_plans import Plan, PlanFailure
from swarmlet.runtime.clock import SECOND, Instant

#: How long a copy stays that a user has asked to keep.
KEPT_FOR: Final = 3600 * SECOND


def copy_name(stack: str) -> str:
    """The name of the stack in which another one is rehearsed.

    No pattern matches a name with ``_``, so a client with ``shop-*`` gets no data of ``shop``.
    """
    return f"{stack}_rehearsal"


class RehearsalPhase(enum.StrEnum):
    COPYING = "copying"
    DEPLOYING = "deploying"
    #: What the plan has left unfinished is awaited, and the volumes' ``verify-command`` runs.
    VERIFYING = "verifying"
    #: It has its outcome, and the copy stays until ``remove_at``.
    DECIDED = "decided"
    #: Its services are gone, so the next rehearsal may begin. Networks and volumes are left.
    REMOVING = "removing"
    REMOVED = "removed"


class _Record(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    pass


class CopySource(_Record, frozen=True):
    """Volumes of production that their node copies at one instant."""

    node_id: str
    names: tuple[str, ...]


class RehearsedJob(_Record, frozen=True, rename="pascal"):
    """A job that has ended in a rehearsal, by its name in production."""

    service: str
    #: In nanoseconds.
    took: int
    has_completed: bool


class Rehearsal(_Record, frozen=True, kw_only=True):
    """A rehearsal of ``stack``. The last plan of its copy has the same ``id``.

    ``version`` is the index of the log entry that wrote the record.
    """

    id: str
    stack: str
    version: int = 0
    author: Author = Author()
    by_deployer: bool = False
    phase: RehearsalPhase = RehearsalPhase.COPYING
    began_at: Instant = Instant(0)
    #: After this time it is given up, whatever it waits for.
    give_up_at: Instant = Instant(0)
    keeps: bool = False
    sources: tuple[CopySource, ...] = ()
    #: The nodes that may have volumes of the copy; from its removal on, also those with its tasks.
    nodes: tuple[str, ...] = ()
    networks: tuple[Network, ...] = ()
    #: The copy's plans that have yet to begin, in their order. Only the last one is judged.
    plans: tuple[Plan, ...] = ()
    #: The services that first run their present image, by their names in production.
    run_first: tuple[str, ...] = ()
    #: By service of the copy: where production would want it to listen. It has no port or route.
    serving: dict[str, ServingRule] = {}
    #: The copy's services that are no jobs, but must end, since their originals have.
    ending: tuple[str, ...] = ()
    #: The ``verify-command`` of each service of the copy that has one and has yet to pass it.
    commands: dict[str, str] = {}
    #: The copy's services that no deployer may enter, since their originals exceed the grants.
    admins_only: tuple[str, ...] = ()
    #: The IDs of the secrets, configs and networks that its command has added to ``stack``.
    uploads: tuple[str, ...] = ()
    #: What the copy lacks, in words.
    left_out: tuple[str, ...] = ()
    #: In nanoseconds.
    copying_took: int = 0
    jobs: tuple[RehearsedJob, ...] = ()
    #: The services that have passed their ``verify-command``, by their names in production.
    verified: tuple[str, ...] = ()
    #: What those commands may have overlooked, in words.
    warnings: tuple[str, ...] = ()
    #: Its ``service`` is one of the copy.
    failure: PlanFailure | None = None
    failed_task: str = ""
    #: The end of the output of a ``verify-command`` that has failed. It may hold data.
    output: str = ""
    remove_at: Instant = Instant(0)

    @property
    def copy(self) -> str:
        """The name of the copy's stack."""
        return copy_name(self.stack)

    @property
    def prefix(self) -> str:
        """Begins the names of the copy's volumes and networks.

        It has the ID, so that what is left on an absent node never serves a later rehearsal.
        """
        return f"{self.copy}_{self.id[-8:]}_"

    @property
    def has_outcome(self) -> bool:
        return self.phase is RehearsalPhase.DECIDED or not self.holds_name

    @property
    def holds_name(self) -> bool:
        """Whether the stack ``copy`` is this rehearsal's."""
        return self.phase not in {RehearsalPhase.REMOVING, RehearsalPhase.REMOVED}

    def in_copy(self, service: str) -> str:
        """The name that a service of production has in the copy."""
        return f"{self.copy}_{service.removeprefix(f'{self.stack}_')}"

    def in_production(self, service: str) -> str:
        return f"{self.stack}_{service.removeprefix(f'{self.copy}_')}"
