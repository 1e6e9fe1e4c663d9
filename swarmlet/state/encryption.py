"""Applies the command that records a change of the cluster's encryption, and sets its stage."""

from msgspec.structs import replace

from swarmlet.model.encryption import LABEL, encryption_of
from swarmlet.model.encryption_changes import ROW, EncryptionChange
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, PutEncryptionChange
from swarmlet.state.store import Store, StoreView, applies


def latest_change(view: StoreView) -> EncryptionChange | None:
    return view.encryption_changes.get(ROW)


@applies
def _put_change(store: Store, command: PutEncryptionChange, now: Instant) -> Outcome:
    cluster = store.cluster
    if store.effective_format < formats.V0_6 or cluster is None:
        return STALE
    stage = encryption_of(cluster.spec.labels)
    if (command.expect, command.expect_stage) != (latest_change(store), stage):
        return STALE
    store.put(store.encryption_changes, ROW, command.change)
    if command.change.stage is not stage:
        labels = cluster.spec.labels | {LABEL.name: command.change.stage.text}
        spec = replace(cluster.spec, labels=labels)
        store.put_cluster(replace(cluster, spec=spec, version=store.index, updated_at=now))
    return None
