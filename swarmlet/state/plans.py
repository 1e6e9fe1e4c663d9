"""Stores each stack's queue of plans: some ended ones, the running one, then waiting ones."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.stack_plans import Plan, PlanFailure, PlanKind, PlanState, StepAction
from swarmlet.state.store import Store, StoreView

#: So many ended plans of a stack are kept, for commands that wake up and ask for their outcome.
KEPT: Final = 20


def find_plan(view: StoreView, stack: str, ident: str) -> Plan | None:
    return next((plan for plan in view.plans.get(stack, ()) if plan.id == ident), None)


def open_plans(view: StoreView, stack: str) -> list[Plan]:
    """The running plan, if there is one, and then those that wait, in their order."""
    return [plan for plan in view.plans.get(stack, ()) if plan.is_open]


def running_plan(view: StoreView, stack: str) -> Plan | None:
    return next((p for p in view.plans.get(stack, ()) if p.state is PlanState.RUNNING), None)


def planned_specs(view: StoreView) -> Iterator[ServiceSpec]:
    """The specs that running plans have yet to write. What they refer to must not be removed."""
    for stack in sorted(view.plans):
        if plan := running_plan(view, stack):
            yield from filter(None, (decode_spec(step.spec) for step in plan.pending()))
    for _, rehearsal in sorted(view.rehearsals.items()):
        steps = (step for plan in rehearsal.plans for step in plan.steps)
        yield from filter(None, (decode_spec(step.spec) for step in steps))


def store_plan(store: Store, stack: str, plan: Plan) -> None:
    """Replace the plan with this ID, or add it after the others."""
    by_id = {each.id: each for each in (*store.plans.get(stack, ()), plan)}
    ended = [each for each in by_id.values() if not each.is_open]
    still_open = [each for each in by_id.values() if each.is_open]
    # These tell what is left half done, however many restarts and one-offs have followed them.
    needed = {each.id for each in _last_unfinished(ended)}
    if standing := store.standings.get(stack):
        needed.update(each.id for each in standing.unfinished)
    unfinished = [each for each in ended[:-KEPT] if each.id in needed]
    store.put(store.plans, stack, (*unfinished, *ended[-KEPT:], *still_open))


def _last_unfinished(ended: list[Plan]) -> list[Plan]:
    """The newest ended deployment, if any, that left out services which no later one deployed."""
    deployed_since: set[str] = set()
    for plan in reversed(ended):
        left = [step for step in plan.pending() if step.service not in deployed_since]
        if deployed_since:  # the later files may have dropped a new service, or may not prune
            left = [step for step in left if step.service_id and step.action is StepAction.RUN]
        if plan.kind is PlanKind.DEPLOYMENT and plan.taken and left:
            return [plan]
        deployed_since |= plan.deployed()
    return []


def close_plan(store: Store, stack: str, plan: Plan, failure: PlanFailure | None) -> None:
    state = PlanState.FAILED if failure else PlanState.SUCCEEDED
    ended = replace(plan.without_specs(), state=state, failure=failure, ended_at=store.at)
    store_plan(store, stack, ended)
