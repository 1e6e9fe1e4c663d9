"""Applies the command that writes the record of a recovery."""

from msgspec.structs import replace

from swarmlet.model.cluster_backups.settings import ROW
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, PutRecovery
from swarmlet.state.store import Store, applies


@applies
def _put_recovery(store: Store, command: PutRecovery, _now: Instant) -> Outcome:
    old = store.recovery
    if store.effective_format < formats.V0_5:
        return STALE
    if command.recovery.version != (old.version if old else 0):
        return STALE
    store.put(store.recoveries, ROW, replace(command.recovery, version=store.index))
    return None
