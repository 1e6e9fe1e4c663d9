"""Stores where each stack stands, and derives that from what releases before 0.7 have stored."""

from collections.abc import Callable, Iterator, Sequence
from typing import Concatenate, ParamSpec

from swarmlet.model.stack_plans import Plan, PlanState
from swarmlet.model.stack_standing import StackStanding
from swarmlet.model.stacks import Deployment
from swarmlet.state import formats
from swarmlet.state.stacks import standing_rules as rules
from swarmlet.state.stacks.unfinished import with_progress
from swarmlet.state.store import Store, StoreView

_Event = ParamSpec("_Event")


def standing_of(view: StoreView, stack: str) -> StackStanding:
    """A stack's standing. While a manager is older than 0.7, the cluster stores none."""
    return view.standings.get(stack) or _replayed(view, stack)


def record(
    store: Store,
    stack: str,
    rule: Callable[Concatenate[StackStanding, rules.History, _Event], StackStanding],
    *event: _Event.args,
    **details: _Event.kwargs,
) -> None:
    """Apply one of the :mod:`.standing_rules` to a stack whose history or plan has just changed."""
    if store.format < formats.V0_7 or stack not in store.deployments:
        return
    old = store.standings.get(stack)
    new = rule(old or StackStanding(), store.deployments[stack], *event, **details)
    if new != old:
        store.put(store.standings, stack, new)


def record_earlier(store: Store) -> None:
    """Store the standing of each stack, before the first entry of format 11 is applied."""
    for stack in sorted(store.deployments):
        store.put(store.standings, stack, _replayed(store, stack))


def _replayed(view: StoreView, stack: str) -> StackStanding:
    """Apply the rules to all that a stack's history and plans still show, in its order."""
    whole = view.deployments.get(stack, ())
    plans = [plan for plan in view.plans.get(stack, ()) if plan.state is not PlanState.WAITING]
    by_id = {plan.id: plan for plan in plans}
    standing = StackStanding()
    for older in plans:
        if not whole or older.began_at < whole[0].started_at:  # it has outlasted its history
            standing = with_progress(standing, older)
    for count, version in enumerate(whole, start=1):
        history = whole[:count]
        plan = by_id.get(version.id)
        standing = rules.version_begun(standing, history)
        if plan:
            standing = rules.plan_begun(standing, history, plan)
        for name in version.changes:
            standing = rules.service_written(standing, history, version, name)
        if plan:
            standing = rules.plan_advanced(standing, history, plan)
        if plan and plan.state is PlanState.SUCCEEDED:
            standing = rules.plan_succeeded(standing, history, plan)
        if not version.state.is_open:
            standing = rules.version_ended(standing, history, version)
        for later in _plans_without_version(plans, whole, count):
            standing = rules.plan_advanced(standing, history, later)
    return standing


def _plans_without_version(
    plans: Sequence[Plan], history: Sequence[Deployment], count: int
) -> Iterator[Plan]:
    """The plans that began while the history had ``count`` versions, and have added none."""
    with_version = {version.id for version in history}
    for plan in plans:
        is_after = history[count - 1].started_at <= plan.began_at
        is_before_next = count == len(history) or plan.began_at < history[count].started_at
        if is_after and is_before_next and plan.id not in with_version:
            yield plan
