"""How a stack's standing follows from each thing that happens to its versions and plans.

Each rule gets the standing before the event, and the history after it.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.objects import THE_CLUSTER
from swarmlet.model.stack_planning.history import (
    changed_programs,
    changes_image,
    has_release_steps,
    is_release,
    make_a_difference,
)
from swarmlet.model.stack_plans import Goal, Plan, PlanKind, PlanStep, StepAction
from swarmlet.model.stack_standing import ProvenSettings, StackStanding, WantedVersion
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import SECOND
from swarmlet.state.stacks.unfinished import with_progress

History = Sequence[Deployment]

#: A deployment that has been open this long is in use, and a later one does not roll it back.
ESTABLISHED_AFTER: Final = 300 * SECOND


# --- events ---------------------------------------------------------------------------------------


def version_begun(standing: StackStanding, history: History) -> StackStanding:
    """The newest version of the history has begun."""
    *earlier, new = history
    if earlier and _may_be_built_on(standing, earlier[-1]):
        standing = replace(standing, base=earlier[-1].number)
    if new.inferred:
        return standing
    # To try a rollback again would undo this version.
    rollbacks = {each.number for each in earlier if each.is_rollback}
    standing = _without_wanted(standing, lambda number: number in rollbacks)
    if new.returns_to is None:
        left = dict.fromkeys(new.services, Action.CREATE)  # or update, if the service exists
    else:
        standing = replace(standing, migrations_ahead={})  # the jobs get their earlier specs too
        undone = (each for each in earlier if each.number > new.returns_to)
        left = {name: Action.UPDATE for each in undone for name in each.changes}
    wanted = WantedVersion(number=new.number, left=left, is_uncertain=not new.is_rollback)
    return _with_wanted(standing, [*standing.wanted, wanted])


def service_written(
    standing: StackStanding, history: History, version: Deployment, name: str
) -> StackStanding:
    """A write of this service was recorded in a version."""
    change = version.changes[name]
    standing = _without_undone(standing, version)
    if (since := standing.failed_in.get(name)) and change.was_updating:
        # A rollback to one of these would pass over the service's failed spec, and leave the
        # other services on that release.
        standing = _with_mixed(standing, range(since, version.number))
    elif since:
        standing = _without_failed_in(standing, {name})

    def gets_it(wanted: WantedVersion) -> bool:
        if wanted.number == version.number:
            # A plan's version also records what others write to the services of its later steps.
            return wanted.is_uncertain or version.is_rollback or is_release(change)
        if wanted.number > version.number or version.is_rollback:
            return False
        if _numbered(history, wanted.number).is_rollback:
            # A service whose variable somebody has set still runs the program that was undone.
            return changes_image(change)
        # A variable that was set by hand must not pass for the missing release. And only a plan
        # knows which of its services have kept their settings.
        own = standing.wanted_in(version.number)
        has_no_plan = own is not None and own.is_uncertain
        return has_no_plan or (version.inferred and is_release(change))

    return _caught_up(standing, history, version.number, {name}, gets_it)


def version_ended(standing: StackStanding, history: History, version: Deployment) -> StackStanding:
    """A version has got a state that is not open. One that has succeeded may still fail."""
    if version.state is DeploymentState.FAILED:
        return _failed(standing, history, version)
    standing = _without_undone(standing, version)
    wanted = standing.wanted_in(version.number)
    if version.state is DeploymentState.SUPERSEDED:
        if wanted and wanted.is_uncertain:  # nothing says that its client had more to write
            standing = _without_wanted(standing, lambda number: number == version.number)
        elif wanted or version.is_rollback:
            return standing  # what was cut short is a mix, which nobody has asked for
        return replace(standing, unjudged=version.number)
    standing = _without_wanted(standing, lambda number: number == version.number)
    if wanted and wanted.is_uncertain:
        standing = _deployed(standing, history, version.number, version.services, is_whole=True)
    return _proven(_without_failed_in(standing, version.changes), history, version)


def version_reopened(standing: StackStanding, _: History, version: Deployment) -> StackStanding:
    """Docker's client writes another service of its version, which must then be judged anew."""
    return _without_proofs(standing, {version.number})


def plan_begun(standing: StackStanding, history: History, plan: Plan) -> StackStanding:
    """A plan has begun. If it has a version, that is the newest."""
    if history[-1].id != plan.id:
        return standing
    number = history[-1].number
    standing = _without_wanted(standing, lambda other: other == number)
    if plan.kind is not PlanKind.DEPLOYMENT:
        return standing
    left = {step.service: _action_of(step) for step in plan.steps if step.changes_service}
    standing = _turned_to(standing, history, number, left)
    return _with_wanted(standing, [*standing.wanted, WantedVersion(number=number, left=left)])


def plan_advanced(standing: StackStanding, history: History, plan: Plan) -> StackStanding:
    """A plan has taken steps."""
    standing = with_progress(standing, plan)
    version = next((each for each in history if each.id == plan.id), None)
    # A plan without a version has found all its services as it wants them.
    number = version.number if version else history[-1].number + 1
    taken = {step.service for step in plan.steps} - {step.service for step in plan.pending()}
    standing = _caught_up(standing, history, number, taken, lambda w: w.number == number)
    return _deployed(standing, history, number, plan.deployed(), is_whole=not any(plan.pending()))


def plan_succeeded(standing: StackStanding, history: History, plan: Plan) -> StackStanding:
    """A plan has reached its goal."""
    version = next((each for each in history if each.id == plan.id), None)
    if version is None or plan.goal is not Goal.STARTED or plan.is_unproven:
        return standing
    # Its user was told of a success, and the next version may come before the leader's verdict.
    return _proven(standing, history, version)


def history_trimmed(standing: StackStanding, history: History) -> StackStanding:
    """The history has lost its oldest versions, or a newest one that has changed nothing."""
    oldest = history[0].number
    newest = history[-1].number

    def is_kept(number: int) -> bool:
        return oldest <= number <= newest

    proven = []
    for each in standing.proven:
        last = min(each.last, newest)
        if is_kept(last) and each.first <= last:
            proven.append(ProvenSettings(each.first if is_kept(each.first) else last, last))
    return replace(
        _without_wanted(standing, lambda number: not is_kept(number)),
        proven=tuple(proven),
        unjudged=standing.unjudged if is_kept(standing.unjudged) else 0,
        mixed=tuple(filter(is_kept, standing.mixed)),
        failed_in={name: max(number, oldest) for name, number in standing.failed_in.items()},
    )


# --- proofs ---------------------------------------------------------------------------------------


def _proven(standing: StackStanding, history: History, version: Deployment) -> StackStanding:
    number = version.number
    last = standing.last_proven
    if number <= last or number in standing.mixed or version.state is DeploymentState.FAILED:
        return standing
    # The cluster's rollback is judged only by what it undoes. It succeeds although an earlier
    # version that has failed still runs.
    is_automatic = version.is_rollback and version.author == THE_CLUSTER
    failed = {each.number for each in history if each.state is DeploymentState.FAILED}
    if is_automatic and (version.returns_to in failed or not changed_programs(version)):
        return standing
    if version.returns_to == 0:
        return standing  # it has removed the stack's services
    since = (each for each in history if last < each.number <= number)
    if not last or make_a_difference(since):
        return replace(standing, proven=(*standing.proven, ProvenSettings(number, number)))
    *earlier, same = standing.proven
    return replace(standing, proven=(*earlier, replace(same, last=number)))


def _without_proofs(standing: StackStanding, numbers: Collection[int]) -> StackStanding:
    """Withdraw the proofs of these versions, and of the later ones with the same settings."""
    proven = (
        replace(each, last=each.first) if each.last in numbers else each
        for each in standing.proven
        if each.first not in numbers
    )
    unjudged = 0 if standing.unjudged in numbers else standing.unjudged
    return replace(standing, proven=tuple(proven), unjudged=unjudged)


def _failed(standing: StackStanding, history: History, version: Deployment) -> StackStanding:
    # Else a later label or replica count would make the same tasks a version to return to.
    later = (each for each in history if each.number > version.number)
    adjusting = {each.number for each in later if version.failed_service in each.changes}
    standing = _without_proofs(standing, {version.number, *adjusting})
    if version.needs_rollback and standing.base == version.number:
        standing = replace(standing, base=standing.proven_before(version.number))
    programs = changed_programs(version)
    # A created service has no earlier spec, so no rollback mixes that with the others' release.
    updated = (name for name, change in version.changes.items() if change.before)
    with_others = {name: version.number for name in updated if programs - {name}}
    return replace(standing, failed_in=dict(sorted((with_others | standing.failed_in).items())))


def _without_failed_in(standing: StackStanding, names: Collection[str]) -> StackStanding:
    kept = {name: number for name, number in standing.failed_in.items() if name not in names}
    return replace(standing, failed_in=kept)


def _with_mixed(standing: StackStanding, numbers: range) -> StackStanding:
    mixed = tuple(sorted({*standing.mixed, *numbers}))
    return replace(_without_proofs(standing, numbers), mixed=mixed)


def _may_be_built_on(standing: StackStanding, version: Deployment) -> bool:
    """Whether the failure of the next version leaves this one in place."""
    if version.needs_rollback:
        return False
    if version.state is not DeploymentState.SUPERSEDED or version.number == standing.last_proven:
        return True
    # An atomic deployment stays open for long only in a release. Otherwise it never ran as a
    # whole, and a jump of the clock must not make it the version to return to.
    if version.atomic and not has_release_steps(version):
        return False
    return version.ended_at - version.written_at >= ESTABLISHED_AFTER


# --- what is wanted -------------------------------------------------------------------------------


def _action_of(step: PlanStep) -> Action:
    if step.action is StepAction.REMOVE:
        return Action.REMOVE
    return Action.UPDATE if step.service_id else Action.CREATE


def _deployed(
    standing: StackStanding,
    history: History,
    number: int,
    names: Collection[str],
    *,
    is_whole: bool,
) -> StackStanding:
    """These services are as the files of deployment ``number`` want them, changed or not."""
    standing = _caught_up(standing, history, number, names, lambda w: w.number < number)
    if not is_whole:
        return standing
    wanted = (
        replace(each, redeployed=tuple(sorted({*each.redeployed, *names})))
        if each.number < number
        else each
        for each in standing.wanted
    )
    return _with_wanted(standing, wanted)


def _caught_up(
    standing: StackStanding,
    history: History,
    number: int,
    names: Collection[str],
    applies_to: Callable[[WantedVersion], bool],
) -> StackStanding:
    """With version ``number``, these services are no longer behind some wanted versions."""
    wanted = []
    for each in standing.wanted:
        reached = [name for name in each.left if name in names] if applies_to(each) else []
        if each.number < number:
            standing = _turned_to(standing, history, number, reached)
        left = {name: action for name, action in each.left.items() if name not in reached}
        wanted.append(replace(each, left=left))
    return _with_wanted(standing, wanted)


def _turned_to(
    standing: StackStanding, history: History, number: int, names: Collection[str]
) -> StackStanding:
    """Mark the versions before ``number`` in which one of these services was behind as mixed.

    That waits until somebody deploys the service again. Otherwise a service that the files have
    dropped would spoil all later versions.
    """
    for wanted in standing.wanted:
        if not any(wanted.left.get(name) is Action.UPDATE for name in names):
            continue
        version = _numbered(history, wanted.number)
        # A deployment that has only run its jobs has left all programs on one release.
        if not version.is_rollback and changed_programs(version):
            standing = _with_mixed(standing, range(wanted.number, number))
    return standing


def _without_undone(standing: StackStanding, version: Deployment) -> StackStanding:
    """Nobody wants the versions any more that a rollback takes back."""
    target = version.returns_to
    if target is None:
        return standing
    return _without_wanted(standing, lambda number: target < number < version.number)


def _without_wanted(standing: StackStanding, is_dropped: Callable[[int], bool]) -> StackStanding:
    return _with_wanted(standing, (each for each in standing.wanted if not is_dropped(each.number)))


def _with_wanted(standing: StackStanding, wanted: Iterable[WantedVersion]) -> StackStanding:
    # Without a plan, only its end shows that a version is complete.
    return replace(
        standing, wanted=tuple(each for each in wanted if each.left or each.is_uncertain)
    )


def _numbered(history: History, number: int) -> Deployment:
    return history[number - history[0].number]
