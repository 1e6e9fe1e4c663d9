"""Stores and reads the outcome of a service's version."""

from msgspec.structs import replace

from swarmlet.model.objects import Service
from swarmlet.model.outcomes import OutcomeState, VersionOutcome
from swarmlet.model.specs import decode_spec, program_of
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, PutOutcome
from swarmlet.state.store import Store, StoreView, applies


def is_known_to_serve(view: StoreView, service: Service) -> bool:
    """Whether the stored outcome says that a service's present version serves."""
    outcome = _stored(view, service)
    return outcome is not None and outcome.serves


def is_known_to_be_well(view: StoreView, service: Service) -> bool:
    """As :func:`is_known_to_serve`, and no replica is just between two crashes."""
    outcome = _stored(view, service)
    return outcome is not None and outcome.serves and not outcome.incidents


def is_known_to_fail(view: StoreView, service: Service) -> bool:
    outcome = _stored(view, service)
    return outcome is not None and outcome.state is OutcomeState.FAILED


def was_proven(view: StoreView, service: Service) -> bool:
    outcome = outcome_of_program(view, service)
    return outcome is not None and outcome.was_proven


def is_judged(view: StoreView, service: Service) -> bool:
    """Whether a service's version serves, was proven or has failed, even during its update."""
    outcome = outcome_of_program(view, service)
    if outcome is not None and (outcome.was_proven or outcome.has_failed):
        return True
    return is_known_to_serve(view, service)


def has_never_worked(view: StoreView, service: Service) -> bool:
    """Whether a service's version failed before it was proven, and has not run well since."""
    outcome = outcome_of_program(view, service)
    return outcome is not None and outcome.has_failed and bool(outcome.run_to_outlast)


def run_to_outlast(view: StoreView, service: Service) -> int:
    """How long a task must run before settings that have crashed count as good; else 0."""
    outcome = outcome_of_program(view, service)
    return outcome.run_to_outlast if outcome else view.deployments.run_to_outlast(service.spec)


def outcome_of_program(view: StoreView, service: Service) -> VersionOutcome | None:
    """The stored outcome, if the service has had only scaling, restarts and such since.

    A version in between counts even if it was undone: it may have migrated the data.
    """
    outcome = view.outcomes.get(service.id)
    if outcome is None or outcome.spec_version == service.spec_version:
        return outcome
    changes = (each for each in view.history(service.id) if each.version > outcome.spec_version)
    earlier = [program_of(decode_spec(each.before or b"")) for each in changes]
    present = program_of(service.spec)
    return outcome if earlier and all(program == present for program in earlier) else None


def _stored(view: StoreView, service: Service) -> VersionOutcome | None:
    outcome = view.outcomes.get(service.id)
    return outcome if outcome and outcome.spec_version == service.spec_version else None


@applies
def _put_outcome(store: Store, command: PutOutcome, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_7:
        return STALE
    service = store.service(command.service_id)
    if service is None or service.spec_version != command.outcome.spec_version:
        return STALE  # it was decided on another version
    old = store.outcomes.get(service.id)
    if command.outcome.version != (old.version if old else 0):
        return STALE  # it would count crashes twice, or forget some
    store.put(store.outcomes, service.id, replace(command.outcome, version=store.index))
    return None
