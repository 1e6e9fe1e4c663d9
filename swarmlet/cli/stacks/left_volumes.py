"""The plan's lines for the data that a deployment takes from services. Pure."""

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from swarmlet.model.notices import SpecNotice
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.mount_changes import changed_mounts, describe_left, uncovered_places
from swarmlet.model.volumes.service_mounts import ServiceMounts


class MountComparison(NamedTuple):
    """The mounts of a stack before and after a deployment. Services are named in full."""

    #: As the services last ran, including the removed ones.
    last: Mapping[str, ServiceMounts]
    #: Of the services that the deployment has in hand.
    wanted: Mapping[str, ServiceMounts]
    #: The other services that exist afterwards, or that the file still has.
    staying: Collection[str]
    pruned: Collection[str]

    def changes(self) -> Iterator[SpecNotice]:
        """A notice for each path at which a service gets other data than it has had."""
        for name, mounts in self.wanted.items():
            if name in self.last:
                yield from changed_mounts(self.last[name], mounts)

    def left_behind(self) -> list[str]:
        """The line for the data of services that go or have gone, if no other service gets it."""
        after = [*self.wanted.values(), *(self.last[n] for n in self.staying if n in self.last)]
        gone = self.last.keys() - self.wanted.keys() - set(self.staying)
        if not self._has_new_place():
            # What was removed earlier is named only when it may be missed, or each up would do so.
            gone &= set(self.pruned)
        told = {notice.about[2] for notice in self.changes()}
        names = {
            name
            for service, place in uncovered_places((self.last[name] for name in gone), after)
            if not is_anchor(place.source) and place.source not in told
            for name in describe_left(service, place, after)
        }
        if not names:
            return []
        listed = ", ".join(sorted(names))
        return [f"left behind with their data, since no service mounts them: {listed}"]

    def _has_new_place(self) -> bool:
        """Whether a new service mounts a place that no service has had as such."""
        last = (storage for mounts in self.last.values() for storage in mounts.by_target.values())
        had = {(storage.source, storage.subpath) for storage in last}
        return any(
            storage.is_named_volume and (storage.source, storage.subpath) not in had
            for name, mounts in self.wanted.items()
            if name not in self.last
            for storage in mounts.by_target.values()
            if not is_anchor(storage.source)
        )
