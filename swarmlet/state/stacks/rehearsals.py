"""Stores the rehearsals of stacks."""

from typing import Final

from msgspec.structs import replace

from swarmlet.model.stack_rehearsals import RehearsalPhase
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, PutRehearsal
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.store import Store, applies

#: For so long after its removal, a command that wakes up can still read a rehearsal's outcome.
_REMEMBERED_FOR: Final = 3600 * SECOND


@applies
def _put_rehearsal(store: Store, command: PutRehearsal, now: Instant) -> Outcome:
    new = command.rehearsal
    old = store.rehearsals.get(new.id)
    if store.effective_format < formats.V0_7 or new.version != (old.version if old else 0):
        return STALE
    if old is None:
        # The leader removes all services of the copy's stack, so none may be somebody else's.
        if store.rehearsal_in(new.copy) or any(stack_services(store, new.copy)):
            return STALE
        _forget_old(store, now)
    store.put(store.rehearsals, new.id, replace(new, version=store.index))
    return None


def _forget_old(store: Store, now: Instant) -> None:
    for ident, each in sorted(store.rehearsals.items()):
        if each.phase is RehearsalPhase.REMOVED and now - each.remove_at > _REMEMBERED_FOR:
            store.delete(store.rehearsals, ident)
