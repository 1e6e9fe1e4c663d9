"""Records and reads the latest changes of each service's spec."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmlet.model.objects import Author, Revision, Service
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.update_states import UpdateState
from swarmlet.state import formats
from swarmlet.state.store import Store, StoreView

#: Changes kept of each service, in the memory of all managers: twice the default of Kubernetes.
KEPT: Final = 20

#: The limit on the bytes of their specs. A usual spec has about 500; one with a long environment
#: may have megabytes, and then only the author and the time of its changes are kept.
SPEC_BYTES: Final = 32 * 1024

_encoder: Final = msgspec.msgpack.Encoder()


def record_revision(
    store: Store, new: Service, old: Service | None, author: Author, reason: str, *, by_hand: bool
) -> None:
    """Add a write of a service to its history, if the write changed the spec."""
    if old is not None and old.spec == new.spec:
        return
    revision = Revision(
        version=store.index,
        at=store.at,
        author=author,
        reason=reason,
        before=b"" if old is None else _encoder.encode(old.spec),
        by_hand=by_hand and store.effective_format >= formats.V0_5,
    )
    status = new.update_status
    if reason and status and status.state is UpdateState.ROLLBACK_STARTED:
        # The next update replaces the status. In formats before 9, these fields are empty.
        revision = replace(
            revision, cause=status.cause, failed_task=status.failed_task, plain_reason=status.reason
        )
    store.put(store.histories, new.id, _trim((*store.history(new.id), revision)))


def pin_replicas(store: Store, service: Service) -> None:
    """Record the replicas in the last revision, so that later autoscaling is not shown in it."""
    revisions = store.history(service.id)
    if revisions and revisions[-1].replicas is None:
        last = replace(revisions[-1], replicas=service.spec.replicas)
        store.put(store.histories, service.id, (*revisions[:-1], last))


def _trim(revisions: tuple[Revision, ...]) -> tuple[Revision, ...]:
    """Keep the newest ``KEPT`` revisions, and drop their specs beyond ``SPEC_BYTES``."""
    retained = revisions[-KEPT:]
    if sum(len(revision.before or b"") for revision in retained) <= SPEC_BYTES:
        return retained
    bytes_left = SPEC_BYTES
    trimmed = list[Revision]()
    for revision in reversed(retained):
        bytes_left -= len(revision.before or b"")
        trimmed.append(
            revision if bytes_left >= 0 or not revision.before else replace(revision, before=None)
        )
    return tuple(reversed(trimmed))


class SpecChange(NamedTuple):
    """A revision with the specs before and after it; None if a spec is missing or was dropped."""

    revision: Revision
    before: ServiceSpec | None
    after: ServiceSpec | None

    @property
    def created(self) -> bool:
        return self.revision.before == b""


def spec_changes(view: StoreView, service: Service) -> Iterator[SpecChange]:
    """The changes of a service, the latest first."""
    after: ServiceSpec | None = service.spec
    revisions: Sequence[Revision] = view.history(service.id)
    for revision in reversed(revisions):
        before = decode_spec(revision.before or b"")
        if after is not None and revision.replicas is not None:
            after = after.with_replicas(revision.replicas)
        yield SpecChange(revision, before, after)
        after = before
