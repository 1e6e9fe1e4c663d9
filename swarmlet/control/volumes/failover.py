"""Says which copy takes over by itself if a group's primary is lost now, or why none does.

The planner's failover, the problems and the warnings all ask :func:`forecast`, so that none of
them can promise what the others do not. A new condition for a failover belongs in
:func:`_of_place` or :func:`_of_data`, and nowhere else.
"""

import enum
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.control import exclusions
from swarmlet.control.access.confinement import is_manager
from swarmlet.control.volumes import architectures, databases, settings
from swarmlet.model import capabilities
from swarmlet.model.objects import Node
from swarmlet.model.quantities import NANOS, format_duration
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.databases import volume_of
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import VolumeCopy, VolumeGroup, VolumeOperation
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView


class Cause(enum.Enum):
    """What stands in the way of a failover to a copy."""

    #: The labels ask for no copies.
    NOT_WANTED = enum.auto()
    #: The copy's node is down, drained, paused or removed.
    NODE_AWAY = enum.auto()
    #: The tasks may not run on that node.
    EXCLUDED = enum.auto()
    OTHER_ARCHITECTURE = enum.auto()
    #: Without the primary, no manager could decide anything.
    NO_MAJORITY = enum.auto()
    #: The managers could be lost with the node of a database's copy.
    NO_REFEREE = enum.auto()
    NO_PARTNERS = enum.auto()
    NO_ROOM = enum.auto()
    #: The last check of the node has found that no task could start there.
    FAILED_CHECK = enum.auto()
    LACKS_FOLDER = enum.auto()
    LACKS_COMMITS = enum.auto()
    #: The copy lacks a volume, a restore, or the last writes before a drain.
    OUTDATED = enum.auto()
    TOO_OLD = enum.auto()


#: The failover is tried despite these: preemption may make room, and a pull may work now.
_DOUBTS: Final = frozenset({Cause.NO_ROOM, Cause.FAILED_CHECK})

#: These follow from the number of managers and from which nodes they are.
LIMITS_OF_MANAGERS: Final = frozenset({Cause.NO_MAJORITY, Cause.NO_REFEREE})

#: While the primary is up, these end by themselves when the copy is refreshed.
_PASSING: Final = frozenset({Cause.LACKS_COMMITS, Cause.OUTDATED, Cause.TOO_OLD})


class FailoverObstacle(NamedTuple):
    cause: Cause
    reason: str
    advice: str = ""

    def __str__(self) -> str:
        return "; ".join(filter(None, (self.reason, self.advice)))


class Candidate(NamedTuple):
    """A copy, with all that is against a failover to it. The lasting obstacles come first."""

    copy: VolumeCopy
    obstacles: tuple[FailoverObstacle, ...]

    @property
    def causes(self) -> set[Cause]:
        return {obstacle.cause for obstacle in self.obstacles}

    @property
    def is_allowed(self) -> bool:
        """Whether the leader may fail over to this copy without a user's decision."""
        return self.causes <= _DOUBTS

    @property
    def lasting(self) -> list[FailoverObstacle]:
        """The obstacles that a refresh of the copy does not remove."""
        return [obstacle for obstacle in self.obstacles if obstacle.cause not in _PASSING]


class Forecast(NamedTuple):
    """What the loss of a group's primary leads to. ``candidates`` has each copy, the best first."""

    candidates: tuple[Candidate, ...]

    @property
    def choice(self) -> VolumeCopy | None:
        """The copy that the leader fails over to; None if the tasks wait for a user."""
        return next((each.copy for each in self.candidates if each.is_allowed), None)

    @property
    def is_in_place(self) -> bool:
        """Whether a copy would bring the tasks back: now, or after its next refresh."""
        return any(not each.lasting for each in self.candidates)


def _any_node(_node_id: str) -> bool:
    return True


def forecast(
    view: StoreView,
    group: VolumeGroup,
    now: Instant,
    is_capable: Callable[[str], bool] = _any_node,
) -> Forecast:
    """Judge each copy of a group as the successor of its primary, which may be up or lost.

    ``is_capable`` says whether the volumes could move on to a node after the failover.
    """
    last = group.result(Kind.FAILOVER)
    failing = last.target if last and last.failures else ""

    def rank(candidate: Candidate) -> tuple[bool, bool, bool, int]:
        # The newest copy comes first, unless it is known not to work: else no other would be tried.
        return (
            not candidate.is_allowed,
            Cause.FAILED_CHECK in candidate.causes,
            candidate.copy.node_id == failing,
            -candidate.copy.snapshot,
        )

    candidates = (judge(view, group, copy, now, is_capable) for copy in group.copies)
    return Forecast(tuple(sorted(candidates, key=rank)))


def judge(
    view: StoreView,
    group: VolumeGroup,
    copy: VolumeCopy,
    now: Instant,
    is_capable: Callable[[str], bool] = _any_node,
) -> Candidate:
    """One copy's part of the :func:`forecast`."""
    obstacles = [*_of_place(view, group, copy, is_capable)]
    if obstacle := _of_data(view, group, copy, now):
        obstacles.append(obstacle)
    return Candidate(copy, tuple(obstacles))


def is_needed(view: StoreView, group: VolumeGroup) -> bool:
    """Whether the forecast is to come true: the primary is lost, and its data is wanted."""
    if not settings.is_lost(view, group.primary):
        return False
    if view.node(group.primary) is None:
        return True
    # While nobody needs the data, its node may still return with all writes.
    return any(task.is_active for task in volumes.tasks_of(view, *group.names))


def wait_of(view: StoreView, group: VolumeGroup) -> int:
    """How long the leader waits for a lost primary before a copy takes over."""
    return labels.failover_after(volumes.group_labels(view, group))


def better_node(
    view: StoreView, group: VolumeGroup, copy: VolumeCopy, is_capable: Callable[[str], bool]
) -> str:
    """The node to which a copy should go, because it can take over only there; else ""."""
    node = view.node(copy.node_id)
    if node is None or not node.schedulable:
        return ""  # it may be back soon, and each reboot would send all data to another node
    if is_good_place(view, group, node.id):
        return ""
    target = settings.choose_target(view, group, Kind.COPY, is_capable)
    return target if is_good_place(view, group, target) else ""


def is_good_place(view: StoreView, group: VolumeGroup, node_id: str) -> bool:
    """Whether nothing but its data and other tasks would keep a node's copy from taking over."""
    if group.database and not settings.has_referee(view, group.primary, node_id):
        return False
    return settings.is_usable(view, group, node_id)


def describe(view: StoreView, copy: VolumeCopy, obstacles: Sequence[FailoverObstacle]) -> str:
    """The sentence about a copy that would not bring the tasks back, with the cures."""
    only_lacks_room = all(obstacle.cause is Cause.NO_ROOM for obstacle in obstacles)
    verb = "be enough" if only_lacks_room else "take over"
    reasons = "; also, ".join(map(str, obstacles))
    return f"the copy on {node_name(view, copy.node_id)} would not {verb}: {reasons}"


# --- where the copy is ----------------------------------------------------------------------------


def _of_place(
    view: StoreView, group: VolumeGroup, copy: VolumeCopy, is_capable: Callable[[str], bool]
) -> Iterator[FailoverObstacle]:
    """What the settings, the managers and the copy's node have against a failover."""
    if labels.COPIES.get(volumes.group_labels(view, group), 1) < 2:
        # Copies may be left, but the owner no longer accepts the loss of a failover.
        advice = f"set {labels.COPIES.name} to 2"
        yield FailoverObstacle(Cause.NOT_WANTED, "no service asks for copies", advice)
        return
    node = view.node(copy.node_id)
    if node is None:
        yield FailoverObstacle(Cause.NODE_AWAY, "its node was removed")
        return
    # On a node that the tasks may not use, writes would be given up for nothing.
    unusable = list(_of_node(view, group, node))
    yield from unusable
    if obstacle := _of_managers(view, group, copy):
        yield obstacle
    if copy.obstacle:
        yield FailoverObstacle(Cause.FAILED_CHECK, copy.obstacle)
    if not unusable and (obstacle := _of_other_tasks(view, group, node, is_capable)):
        yield obstacle


def _of_node(view: StoreView, group: VolumeGroup, node: Node) -> Iterator[FailoverObstacle]:
    for found in exclusions.of_node(node):
        yield FailoverObstacle(Cause.NODE_AWAY, f"its node {found.reason}", found.advice)
    for found in settings.service_exclusions(view, group, node):
        yield FailoverObstacle(Cause.EXCLUDED, f"its node {found.reason}", found.advice)
    if foreign := architectures.exclusion(view, group, settings.services_of(view, group), node):
        yield FailoverObstacle(
            Cause.OTHER_ARCHITECTURE, f"its node {foreign.reason}", foreign.advice
        )


def _of_managers(view: StoreView, group: VolumeGroup, copy: VolumeCopy) -> FailoverObstacle | None:
    if settings.is_lost(view, group.primary):
        return None  # whoever asks now has a leader, and the copy's record says what it has
    advice = "that takes three managers that are up, or the data and its copy on workers"
    is_on_manager = is_manager(view.node(group.primary))
    if is_on_manager and not settings.has_majority_without(view, group.primary):
        reason = f"the managers would lose their majority with {node_name(view, group.primary)}"
        return FailoverObstacle(Cause.NO_MAJORITY, reason, advice)
    # Not ``copy.may_take_over``: that follows only with the next report of the database's node.
    needs_referee = databases.service_of(view, group) and not has_all_writes(group, copy)
    if needs_referee and not settings.has_referee(view, group.primary, copy.node_id):
        reason = "commits cannot rely on it, since the managers' majority depends on its node"
        return FailoverObstacle(Cause.NO_REFEREE, reason, advice)
    return None


def _of_other_tasks(
    view: StoreView, group: VolumeGroup, node: Node, is_capable: Callable[[str], bool]
) -> FailoverObstacle | None:
    if settings.can_start_on(view, group, node.id):
        return None
    if settings.choose_target(view, group, Kind.MOVE, is_capable):
        return None  # the volumes move on after the failover
    # Preemption may make room, but it brings no partner.
    if not settings.has_partners(view, group, node.id):
        reason = "the failover waits for a node that meets the affinities of the service"
        return FailoverObstacle(Cause.NO_PARTNERS, reason)
    return FailoverObstacle(
        Cause.NO_ROOM,
        "no other node has room for the tasks, or their host ports free",
        f"lower their reservations, or make room on {node.display_name}",
    )


# --- what the copy has ----------------------------------------------------------------------------


def has_all_writes(group: VolumeGroup, copy: VolumeCopy | VolumeOperation) -> bool:
    """Whether a volume copy is up to date: it was made after the last task had ended."""
    return copy.names == group.names and 0 < group.idle_since < copy.snapshot


def lacking_volumes(group: VolumeGroup, copy: VolumeCopy | VolumeOperation) -> tuple[str, ...]:
    """The volumes of which a copy may lack writes. A database's copy may have all its commits."""
    if has_all_writes(group, copy):
        return ()
    if group.database and copy.has_all_commits:
        return tuple(name for name in group.names if name != volume_of(group.database.path))
    return group.names


def lacking_time(group: VolumeGroup, copy: VolumeCopy, now: Instant) -> int:
    """The time span of writes that a volume copy may lack. Negative if a clock was wrong."""
    return (group.lost_at or now) - copy.data_at if lacking_volumes(group, copy) else 0


def _of_data(
    view: StoreView, group: VolumeGroup, copy: VolumeCopy, now: Instant
) -> FailoverObstacle | None:
    """What a failover to a copy would lose, beyond what the labels accept."""
    if group.anchor:
        reason = f"it lacks the node's folder that volume {group.anchor} stands for"
        return FailoverObstacle(Cause.LACKS_FOLDER, reason)
    needed = {*group.names, *_unreported_volumes(view, group)}
    if missing := needed - set(copy.names):
        # That volume would start empty.
        return FailoverObstacle(Cause.OUTDATED, f"it lacks volume {min(missing)}")
    if not lacking_volumes(group, copy):
        return None  # nothing is lost, however old it is
    if databases.service_of(view, group) and not copy.has_all_commits:
        # The database's node may still acknowledge commits, and go on doing so beside the copy.
        reason = "it is not known to have all commits"
        if copy.is_complete:
            reason = "it has all commits, unless the database has gone on while it was cut off"
        return FailoverObstacle(Cause.LACKS_COMMITS, reason)
    if copy.snapshot < group.restored_as:
        # The data that a user has replaced would come back.
        return FailoverObstacle(Cause.OUTDATED, "it has the data from before the last restore")
    primary = view.node(group.primary)
    if primary and primary.is_drained and not group.lost_in_service:
        # A drained node was probably switched off on purpose, and still has those writes.
        reason = f"node {primary.hostname} was drained, and the copy lacks its last writes"
        return FailoverObstacle(Cause.OUTDATED, reason)
    return _of_age(view, group, copy, now)


def _of_age(
    view: StoreView, group: VolumeGroup, copy: VolumeCopy, now: Instant
) -> FailoverObstacle | None:
    primary = view.node(group.primary)
    is_undated = not view.supports(capabilities.VOLUME_STAMPS)
    if is_undated and primary and settings.is_lost(view, primary.id):
        # This format has no ``lost_at``. The copy must not age while the failover waits.
        lacking = abs(primary.status.since - copy.data_at)
    else:
        # A copy from the future has a wrong date, and may be of any age.
        lacking = abs(lacking_time(group, copy, now))
    limit = labels.max_age(volumes.group_labels(view, group))
    if lacking <= limit:
        return None
    return FailoverObstacle(
        Cause.TOO_OLD,
        f"it lacks the writes of {format_duration(lacking // NANOS * NANOS)}, "
        f"and {labels.MAX_AGE.name} allows {format_duration(limit)}",
    )


def _unreported_volumes(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    """The new volumes on a lost primary node for which the tasks of a group wait as well."""
    if not group.lost_at:
        return
    for task in volumes.tasks_of(view, *group.names):
        if task.is_active and task.node_id != group.primary:
            for other in volumes.groups_of(view, task):
                if other.empty and other.primary == group.primary:
                    yield from other.names
