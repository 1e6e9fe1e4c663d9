"""Lists the backup repositories that the cluster relies on, and their problems."""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control.cluster_backups.coverage import awaits_backup
from swarmlet.control.volumes import checks, settings
from swarmlet.model.paths import name_first
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.volumes.checks import Damage, DamagedBackup, RepositoryCheck, rebuild_advice
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.repositories import check_of
from swarmlet.state.store import StoreView

CHECK_COMMAND: Final = "swarmlet backup check"

#: The most backups of one volume, and the most files, that a problem names.
_NAMED: Final = 5


def states_check(view: StoreView) -> RepositoryCheck | None:
    """The check results of the repository for the cluster's state; None before a backup."""
    backups = view.cluster_backups
    if backups is None or not progress_of(view).saved_at:
        return None
    return check_of(view, backups.cluster_repository, backups.cluster_repository_id)


def repositories(view: StoreView) -> list[RepositoryCheck]:
    """The checks of each repository from which the state or a volume would be restored."""
    found = (states_check(view), *(checks.usual_check(view, g) for g in view.volumes.ordered()))
    return list({check.key: check for check in found if check}.values())


def obstacle(view: StoreView, check: RepositoryCheck) -> str:
    """Why no node can check a repository of volumes now; "" if one can."""
    groups = [group for group, _ in checks.users_of(view, check)]
    usable = [group for group in groups if settings.usual_backup_spec(view, group)]
    if groups and not usable:
        return "its secret is missing"
    has_node = any(settings.is_ready(view, g.primary) and not g.incomplete for g in usable)
    if groups and not has_node:
        return "no node of its volumes is up"
    return ""


def repository_problems(view: StoreView) -> Iterator[ClusterProblem]:
    if not any(check.damage or check.failures for check in view.repository_checks.values()):
        return
    for check in repositories(view):
        if problem := problem_of(view, check):
            yield problem


def problem_of(view: StoreView, check: RepositoryCheck) -> ClusterProblem | None:
    """Why backups in a repository cannot be restored, or why nobody knows whether they can."""
    failure = f"the last check came to no result: {check.error}" if check.failures else ""
    if check.damage:
        headline = f"backups in {check.repository} are damaged"
        reason = "; ".join(filter(None, (describe(check.damage), failure)))
        advice = _remedy(view, check, check.damage)
    elif failure:
        headline = f"the backups in {check.repository} cannot be checked"
        reason = failure
        advice = f"put that right, then: {CHECK_COMMAND}"
    else:
        return None
    since = Instant(0) if check.damage else check.failed_at
    problem = ClusterProblem.of(ProblemKind.BACKUP_FAILING, check.repository, reason, since)
    return replace(problem, headline=headline, advice=advice)


def describe(damage: Damage) -> str:
    """What a repository has lost, and which backups that affects."""
    by_volumes: dict[tuple[str, ...], list[DamagedBackup]] = {}
    for backup in reversed(damage.backups):
        by_volumes.setdefault(backup.names, []).append(backup)
    parts = [_name_backups(names, backups) for names, backups in sorted(by_volumes.items())]
    if not parts:
        return damage.reason
    return f"{damage.reason}, so these cannot be restored: {'; '.join(parts)}"


def _name_backups(names: Sequence[str], backups: Sequence[DamagedBackup]) -> str:
    titles = [f"{b.id} ({format_time(b.data_at)})" if b.data_at else b.id for b in backups]
    owner = f" of volume {' + '.join(names)}" if names else ""
    return f"{name_first(titles, _NAMED)}{owner}"


def _remedy(view: StoreView, check: RepositoryCheck, damage: Damage) -> str:
    """Advice for a damaged repository. Discarding the damaged backups is offered last."""
    if damage.altered:
        # While restic takes an altered file for good, no new backup saves its data again.
        return (
            f"put back an earlier version of {name_first(damage.altered, _NAMED)}, or move it out "
            f"of the repository, so that its data can be saved again; then: {CHECK_COMMAND}"
        )
    if not damage.backups and (reason := obstacle(view, check)):
        return (
            f"no check can run, because {reason}; if a restore fails, only the index may be "
            f"damaged: {rebuild_advice(check.repository)}"
        )
    # Nobody must give up backups that the live data can still mend.
    mendable = _mendable_groups(view, check, damage)
    if any(awaits_backup(view, group) for group in mendable):
        return f"wait for the backup that is under way, which may mend them; then: {CHECK_COMMAND}"
    advice = f"if the store can bring its files back, do that, then: {CHECK_COMMAND}"
    by_hand = [group.id for group in mendable if _needs_backup_by_hand(view, group, check)]
    if by_hand:
        advice = (
            f"one new backup of {name_first(by_hand)} may mend them: swarmlet volume backup "
            f"{by_hand[0]}; {advice}"
        )
    if damage.backups:
        advice += f"; to give these backups up: {CHECK_COMMAND} --forget-damaged"
    return advice


def _mendable_groups(view: StoreView, check: RepositoryCheck, damage: Damage) -> list[VolumeGroup]:
    """The volume groups for which a new backup may repair their damaged earlier backups."""
    # A new backup brings lost data back, but not the file that lists an earlier backup.
    still_listed = [backup for backup in damage.backups if not backup.missed_at]
    names = {name for backup in still_listed for name in backup.names}
    return [group for group, _ in checks.users_of(view, check) if names & set(group.names)]


def _needs_backup_by_hand(view: StoreView, group: VolumeGroup, check: RepositoryCheck) -> bool:
    if settings.is_lost(view, group.primary):
        return False  # the advised backup would find no data
    return not settings.is_backed_up_to(view, group, check.repository)
