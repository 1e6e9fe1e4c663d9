"""Who may write a volume: only the services to which one stack file has given it.

Two databases on the same files destroy them, but an application and its worker need them both.
Only the file tells which is meant. So a deployment records on each service that it writes with
whom the file lets it share, and :func:`clash` decides by these records: for deployments, for
rollbacks, and on the node.
"""

import posixpath
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import product
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from swarmlet.model.labels import Label, LabelGroup, never
from swarmlet.model.naming import SHARES_LABEL, SIDECAR_LABEL, STACK_LABEL
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import Mount, ServiceSpec
from swarmlet.model.volumes.default_policy import most_replicas
from swarmlet.model.volumes.labels import is_opted_out

_NOBODY: Final = "none"

#: With these templates, a volume's name differs for each service.
_OWN_NAME: Final = re.compile(r"\{\{[^}]*\.(Service\.|Task\.ID|Task\.Name)")


def _parse(text: str) -> frozenset[tuple[str, str]]:
    pairs = set()
    for item in [] if text == _NOBODY else text.split(","):
        service, _, volume = item.strip().partition(":")
        if not (service and volume):
            raise ValueError(f"SERVICE:VOLUME or {_NOBODY} is wanted, not {quote_input(item)}")
        pairs.add((service, volume))
    return frozenset(pairs)


SHARES: Final = Label(
    SHARES_LABEL,
    _parse,
    help="SERVICE:VOLUME,... or none: who else in the stack writes its volumes. A deployment "
    "writes it.",
    is_list=True,
    since="0.7",
    needs_upgrade=never,
)

GROUP: Final = LabelGroup((SHARES,))


class Writer(NamedTuple):
    """A service, one of its versions or one of its tasks, as far as the rule looks at it."""

    name: str
    labels: Mapping[str, str]
    #: Empty for a job: a migration or an import works beside any service, and ends.
    mounts: Collection[Mount]

    @classmethod
    def of(cls, spec: ServiceSpec) -> "Writer":
        mounts = () if spec.is_job else spec.task_template.container.mounts
        return cls(spec.name, spec.labels, mounts)

    @property
    def stack(self) -> str:
        return self.labels.get(STACK_LABEL, "")

    def is_sidecar_of(self, other: "Writer") -> bool:
        main = self.labels.get(SIDECAR_LABEL)
        return main is not None and other.name in {main, f"{self.stack}_{main}"}

    def names(self, other: "Writer", volume: str) -> bool:
        return (other.name, volume) in SHARES.get(self.labels, frozenset())

    def sharing_with(self, others: Iterable["Writer"]) -> "Writer":
        """This writer with a record that names these, for each volume that they have in common."""
        pairs = {f"{other.name}:{name}" for other in others for name in common_volumes(self, other)}
        text = ",".join(sorted(pairs)) or _NOBODY
        return self._replace(labels={**self.labels, SHARES.name: text})


class Clash(NamedTuple):
    """Two services write a volume, and no file has given it to both."""

    volume: str
    #: A file of their stack has given it to one without the other, so they never run together.
    #: Otherwise no file speaks of them, as when they were made by hand, and they share as in Swarm.
    is_forbidden: bool


def clash(one: Writer, other: Writer) -> Clash | None:
    """The first volume that two services both write without leave; None if there is none."""
    if is_opted_out(one.labels) or is_opted_out(other.labels):
        return None
    if one.is_sidecar_of(other) or other.is_sidecar_of(one):
        return None  # a sidecar is a part of its main service
    has_record = SHARES.name in one.labels or SHARES.name in other.labels
    is_one_stack = bool(one.stack) and one.stack == other.stack
    for volume in common_volumes(one, other):
        # One record is enough, so that a file can add a sharer without a change to the other.
        if not (one.names(other, volume) or other.names(one, volume)):
            return Clash(volume, is_forbidden=has_record and is_one_stack)
    return None


def forbidden_volume(one: Writer, other: Writer) -> str:
    """The volume because of which two services must not run together; "" if they may."""
    found = clash(one, other)
    return found.volume if found and found.is_forbidden else ""


def wait_message(waiting: Writer, holder: Writer, volume: str) -> str:
    """The status of a task that must not start beside another service."""
    return (
        f"waiting for {holder.name} to give up volume {volume}; stop or remove that service, or "
        f"deploy a file that gives the volume to both it and {waiting.name}"
    )


def is_declared(mount: Mount) -> bool:
    """Whether a mount's volume is declared by its stack, as opposed to an external volume."""
    return mount.volume_options is not None and STACK_LABEL in mount.volume_options.labels


def common_volumes(one: Writer, other: Writer) -> list[str]:
    """The volumes in which two different services can write the same files."""
    if one.name == other.name:
        return []
    pairs = product(written_mounts(one), written_mounts(other))
    return sorted({own.source for own, theirs in pairs if _overlap(own, theirs)})


def written_mounts(writer: Writer) -> list[Mount]:
    """The writable mounts of the volumes that another service could mount too."""
    named = (mount for mount in writer.mounts if mount.type == "volume" and mount.source)
    return [mount for mount in named if not mount.read_only and not _OWN_NAME.search(mount.source)]


def _overlap(one: Mount, other: Mount) -> bool:
    if one.source != other.source:
        return False
    return _part(one).is_relative_to(_part(other)) or _part(other).is_relative_to(_part(one))


def _part(mount: Mount) -> PurePosixPath:
    subpath = mount.volume_options.subpath if mount.volume_options else ""
    return PurePosixPath(posixpath.normpath(subpath))


def joined(before: ServiceSpec | None, after: ServiceSpec) -> Writer:
    """A service with only the mounts that it begins to write when it gets the spec ``after``."""
    return _without_mounts_of(before, after)


def _without_mounts_of(other: ServiceSpec | None, spec: ServiceSpec) -> Writer:
    """The writer of ``spec``, without what its version ``other`` writes too."""
    known = written_mounts(active(other)) if other else []
    places = {(mount.source, _part(mount)) for mount in known}
    writer = active(spec)
    return writer._replace(mounts=[m for m in writer.mounts if (m.source, _part(m)) not in places])


def active(spec: ServiceSpec) -> Writer:
    """The writer of a spec; it has no mounts if it is scaled to 0 and cannot wake."""
    writer = Writer.of(spec)
    return writer if _may_run(spec) else writer._replace(mounts=())


def _may_run(spec: ServiceSpec) -> bool:
    return spec.is_global or most_replicas(spec) > 0


class Transfer(NamedTuple):
    """One service stops writing a volume, and another begins. The ``giver`` must go first."""

    giver: str
    taker: str
    volume: str


def transfers(
    before: Mapping[str, ServiceSpec], after: Mapping[str, ServiceSpec]
) -> Iterator[Transfer]:
    """The volumes that change hands when the specs of some services change, by their names."""
    givers = [_without_mounts_of(after.get(name), spec) for name, spec in before.items()]
    takers = [joined(before.get(name), spec) for name, spec in after.items()]
    for giver, taker in product(filter(written_mounts, givers), filter(written_mounts, takers)):
        if is_opted_out(giver.labels) or is_opted_out(taker.labels):
            continue
        for volume in common_volumes(giver, taker):
            yield Transfer(giver.name, taker.name, volume)


def recorded(
    spec: ServiceSpec,
    in_file: Iterable[ServiceSpec],
    present: Mapping[str, ServiceSpec],
    stopped: Collection[str] = (),
) -> Writer:
    """A service with the record that a deployment gives it.

    ``in_file`` are the services of its file, and ``present`` those that its stack has now. A
    service keeps those with whom it shares today. They may stay as orphans, or be slow to leave
    the volume, and would keep it from restarting.
    """
    # One that the file scales to 0 may be a database's former self, so only its own record counts.
    sharers = list(map(active if _may_run(spec) else Writer.of, in_file))
    if old := present.get(spec.name):
        own = active(old)
        for other in map(active, present.values()):
            shared = common_volumes(own, other)
            # Without a record, a stopped service may be the one that this one has replaced.
            is_apart = clash(own, other) if other.name in stopped else forbidden_volume(own, other)
            if shared and not is_apart:
                mounts = [mount for mount in other.mounts if mount.source in shared]
                sharers.append(other._replace(mounts=mounts))
    return Writer.of(spec).sharing_with(sharers)
