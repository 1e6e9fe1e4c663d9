"""Names the one version of a stack against which the failure of an unproven service counts.

That is the version which has brought the service, unless a later one has removed another service or
changed one that it depends on, before the trouble began. The rollback of that later one shows
whether it was the cause: crashes that go on then count against the change before it.
"""

from collections.abc import Iterator
from math import inf

from msgspec.structs import replace

from swarmlet.control.outcomes import siblings
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Service
from swarmlet.model.outcomes import VersionOutcome
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec, decode_spec, is_same_program
from swarmlet.runtime.clock import Instant
from swarmlet.state.dependencies import with_all_needed
from swarmlet.state.store import StoreView


def with_beginning(view: StoreView, service: Service, outcome: VersionOutcome) -> VersionOutcome:
    """Record when an unproven version first crashed without an excuse, or stopped serving."""
    if outcome.troubled_since or outcome.was_proven:
        return outcome
    crashes = (each.last for each in outcome.incidents if each.streak)
    times = [crash.ended_at for crash in crashes if not crash.is_excused]
    times += (task.unready_since for task in view.active_tasks(service.id) if task.running_at)
    own = view.deployments.of_service(service) if any(times) else None
    if own is None or own.state.is_open:
        return outcome
    # What came before its deployment's success was part of its start.
    succeeded_at = own.ended_at if own.state is DeploymentState.SUCCEEDED else 0
    first = min((at for at in times if at > succeeded_at), default=Instant(0))
    return replace(outcome, troubled_since=first)


def for_crashes(view: StoreView, service: Service, outcome: VersionOutcome) -> int:
    """The number of the version that a service's crashes count against; 0 for none."""
    own = view.deployments.of_service(service)
    later = view.deployments.changes_beside(service, after=own.number) if own else ()
    # After a boot, a good version also crashes until its database is up. And the rollback that
    # cures a service must not pass the blame on by the crashes from before it.
    since = max([outcome.grace_until, *(version.written_at for version, _, _ in later)])
    crashes = [each.last for each in outcome.incidents if each.streak]
    crashes = [crash for crash in crashes if crash.ended_at > since]
    if not crashes:
        return 0
    return _culprit(view, service, outcome, is_excused=all(each.is_excused for each in crashes))


def for_update(view: StoreView, service: Service, outcome: VersionOutcome) -> int:
    """As :func:`for_crashes`, for an update that has just failed."""
    # It has outlasted its grace period, so only a service that is still away excuses it.
    is_excused = has_only_excused_crashes(outcome) and siblings.is_one_away(view, service)
    return _culprit(view, service, outcome, is_excused=is_excused)


def has_only_excused_crashes(outcome: VersionOutcome) -> bool:
    """Whether a service keeps crashing, and the last crash of each replica has an excuse."""
    crashes = [each.last for each in outcome.incidents if each.streak]
    return bool(crashes) and all(crash.is_excused for crash in crashes)


def _culprit(
    view: StoreView, service: Service, outcome: VersionOutcome, *, is_excused: bool
) -> int:
    own = view.deployments.of_service(service)
    if own is None or outcome.was_proven:
        return 0
    began_at = outcome.troubled_since or inf
    if later := max(_suspects(view, service, own.number, until=began_at), default=0):
        # A service that it has replaced may yet come up, and end the crashes.
        return 0 if siblings.is_one_away(view, service) else later
    return 0 if is_excused else own.number


def _suspects(view: StoreView, service: Service, own: int, until: float) -> Iterator[int]:
    """The later versions up to a time that have taken something from a service, and still do."""
    needed = set(with_all_needed(view, service))
    beside_own: dict[str, bytes] = {}
    for version, name, change in view.deployments.changes_beside(service, after=own):
        other = view.service_by_name(name)
        if other is not None and needed.isdisjoint((name, main_name(other.spec))):
            continue  # or a colleague's change would be undone, and the crashing version kept
        earlier = map(decode_spec, (beside_own.setdefault(name, change.before), change.before))
        if version.began_at <= until and all(_has_lost(other, spec) for spec in earlier):
            yield version.number


def _has_lost(service: Service | None, spec: ServiceSpec | None) -> bool:
    """Whether a service was removed, or its tasks were changed, since it had this ``spec``."""
    if spec is None:
        return False  # a new service takes nothing away, and a restart only for a moment
    return service is None or not is_same_program(spec.template, service.spec.template)
