"""Records who shares a volume when Docker's client deploys a stack, which sends no file.

That client lists the stack's services, and then writes every service of its file, changed or not,
all on one connection. So a service that has not been written since that list is not in the file,
or is still to come. The later of two writes then names the earlier.
"""

from typing import Final
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from swarmlet.api.core.filters import Filters
from swarmlet.api.handler import ApiCall
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.model.volumes import writers
from swarmlet.model.volumes.writers import SHARES, Writer
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

#: By connection: the label by which it has last listed a stack, and the log's index at that time.
_LISTED: Final = WeakKeyDictionary[object, tuple[str, int]]()


def note_listing(call: ApiCall, criteria: Filters) -> None:
    if call.exchange.request.header(b"user-agent").startswith("swarmlet/"):
        return  # it does not write a service that is unchanged
    for label in criteria.get("label", ()):
        if label.startswith(f"{STACK_LABEL}="):
            _LISTED[call.exchange.connection] = (label, call.unfiltered.view().index)


def is_deploying(call: ApiCall, spec: ServiceSpec) -> bool:
    """Whether Docker's client writes this spec as a part of its stack's deployment."""
    label, _ = _LISTED.get(call.exchange.connection, ("", 0))
    return label == f"{STACK_LABEL}={stack_of(spec)}"


def with_record(call: ApiCall, spec: ServiceSpec, old: Service | None) -> ServiceSpec:
    """A spec with the record of its sharers, if Docker's client deploys it and it needs one."""
    if not is_deploying(call, spec):
        return spec
    if SHARES.name in spec.labels or not writers.written_mounts(Writer.of(spec)):
        return spec
    _, listed_at = _LISTED[call.exchange.connection]
    return _with_record(call.unfiltered.view(), spec, old, listed_at)


def _with_record(
    view: StoreView, spec: ServiceSpec, old: Service | None, listed_at: int
) -> ServiceSpec:
    others = (each for each in view.services() if each.spec.name != spec.name)
    members = [each for each in others if stack_of(each.spec) == stack_of(spec)]
    in_file = [each.spec for each in members if each.written > listed_at]
    present = {each.spec.name: each.spec for each in (*members, old) if each}
    stopped = {each.spec.name for each in members if is_stopped(view, each)}
    record = writers.recorded(spec, in_file, present, stopped)

    def kept_apart(writer: Writer) -> list[str]:
        return [writers.forbidden_volume(writer, Writer.of(each.spec)) for each in members]

    # Clients compare what they read with what they have sent, so add no label without an effect.
    if kept_apart(record) == kept_apart(Writer.of(spec)):
        return spec
    return replace(spec, labels=dict(record.labels))
