"""Stores the grants of stacks, and refuses a deployer's write that was judged on older grants."""

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.access.grants import CPUS, MEMORY, NO_GRANTS, StackGrants
from swarmlet.model.stacks import stack_of
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, PutGrants, PutService, Refusal
from swarmlet.state.store import Store, StoreView, applies


def grants_of(view: StoreView, stack: str) -> StackGrants:
    return view.grants.get(stack, NO_GRANTS)


@applies
def _put_grants(store: Store, command: PutGrants, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_3:
        return Refusal(FailedPrecondition.code, f"grants need format {formats.V0_3}")
    old = grants_of(store, command.stack)
    if command.expect != old.version:
        return STALE
    if command.values or old.confined:
        grants = replace(old, values=command.values, version=store.index)
        store.put(store.grants, command.stack, grants)
    else:
        store.delete(store.grants, command.stack)
    return None


def is_outdated(view: StoreView, command: PutService) -> bool:
    """Whether the grants or the quota's use have changed since a deployer's spec was judged."""
    if command.grants_version is None:
        return False
    return command.grants_version != grants_of(view, stack_of(command.service.spec)).version


def record_write(store: Store, command: PutService) -> None:
    """Mark a service that a deployer wrote. Under a quota, outdate the verdicts that lack it."""
    if command.grants_version is None:
        return
    stack, name = stack_of(command.service.spec), command.service.spec.name
    grants = grants_of(store, stack)
    if grants.of(CPUS) or grants.of(MEMORY):
        grants = replace(grants, version=store.index)
    if name not in grants.confined:
        # A rollback of the stack can bring a removed service back.
        earlier = {name for entry in store.deployments.get(stack, ()) for name in entry.changes}
        kept = (old for old in grants.confined if old in earlier or store.service_by_name(old))
        grants = replace(grants, confined=(*kept, name))
    store.put(store.grants, stack, grants)
