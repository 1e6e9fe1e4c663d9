"""Where a stack stands: the version that it was last proven in, and what is wanted of it."""

import msgspec

from swarmlet.model.deployment_states import Action


class _Record(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    pass


class ProvenSettings(_Record, frozen=True):
    """Settings with which a whole stack has worked: first in version ``first``, last in ``last``.

    A restart or a repeated job adds a version with the same settings.
    """

    first: int
    last: int


class WantedVersion(_Record, frozen=True, kw_only=True):
    """A version that was asked for, and that some services do not have."""

    number: int
    #: What it has yet to do to each of them.
    left: dict[str, Action]
    #: Its client has sent no plan, so ``left`` may have services that were not to change.
    is_uncertain: bool = False
    #: The services that later deployments have taken over, and carried to their end.
    redeployed: tuple[str, ...] = ()


class UnfinishedPlan(_Record, frozen=True, kw_only=True):
    """A start, stop or removal that has reached some of its services, and not others.

    Both lists lose the services that a later plan deploys, starts, stops or removes.
    """

    id: str
    reached: tuple[str, ...]
    left: tuple[str, ...]


class StackStanding(_Record, frozen=True, kw_only=True):
    """What rollbacks, starts and ``status`` need of a stack. Numbers are those of its history."""

    #: The newest last. The earlier ones count again if a later one fails after its success.
    proven: tuple[ProvenSettings, ...] = ()
    #: The newest last. There are several if one that stopped halfway was never completed.
    wanted: tuple[WantedVersion, ...] = ()
    #: The version that the newest one builds on: the last that was not interrupted or taken back.
    base: int = 0
    #: The last version that was written whole, and was replaced before it was judged; or 0.
    unjudged: int = 0
    #: The versions in which the stack was a mix of two releases.
    mixed: tuple[int, ...] = ()
    #: By service: the failed version that has changed it together with others.
    failed_in: dict[str, int] = {}
    #: The newest last, which may still run.
    unfinished: tuple[UnfinishedPlan, ...] = ()
    #: By service: the migrations that deployments have begun without bringing it its new version.
    migrations_ahead: dict[str, tuple[str, ...]] = {}

    @property
    def last_proven(self) -> int:
        """The last version in which the whole stack has worked; 0 if there is none."""
        return self.proven[-1].last if self.proven else 0

    def is_proven(self, number: int) -> bool:
        """Whether this version is recorded as one in which the whole stack has worked."""
        return any(number in {each.first, each.last} for each in self.proven)

    def proven_before(self, number: int) -> int:
        """The last proven version before this one; 0 if there is none."""
        known = (each for proven in self.proven for each in (proven.first, proven.last))
        return max((each for each in known if each < number), default=0)

    def wanted_in(self, number: int) -> WantedVersion | None:
        """What a version has left undone; None if nothing."""
        return next((each for each in self.wanted if each.number == number), None)
