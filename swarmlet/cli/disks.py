"""What fills a node's disk and what of it nobody uses, from its ``/system/df``: pure."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple

Json = Any

_TASK: Final = "com.docker.swarm.task.id"
_ANONYMOUS: Final = "com.docker.volume.anonymous"
_STOPPED: Final = frozenset({"created", "exited", "dead"})


class DiskAmount(NamedTuple):
    """So many things, and their bytes."""

    number: int = 0
    size: int = 0

    def __add__(self, other: object) -> "DiskAmount":
        """Both together."""
        assert isinstance(other, DiskAmount)
        return DiskAmount(self.number + other.number, self.size + other.size)


class DiskUsage(NamedTuple):
    """What there is of each kind."""

    containers: DiskAmount = DiskAmount()
    images: DiskAmount = DiskAmount()
    volumes: DiskAmount = DiskAmount()
    cache: DiskAmount = DiskAmount()

    @property
    def size(self) -> int:
        """All of it, in bytes."""
        return sum(amount.size for amount in self)


class PruneOptions(NamedTuple):
    """What a prune takes: every unused image and not only nameless ones, ``volumes`` too.

    Images that have one of the names in ``keep`` stay.
    """

    all_images: bool = False
    volumes: bool = False
    keep: frozenset[str] = frozenset()


def sum_usage(usages: Iterable[DiskUsage]) -> DiskUsage:
    """All of these together."""
    combined = DiskUsage()
    for usage in usages:
        combined = DiskUsage(*(a + b for a, b in zip(combined, usage, strict=True)))
    return combined


def used_space(disk: Json) -> DiskUsage:
    """Everything that is there. Layers that images share count once."""
    images = disk.get("Images") or ()
    return DiskUsage(
        containers=_sum(container.get("SizeRw") for container in disk.get("Containers") or ()),
        images=DiskAmount(len(images), int(disk.get("LayersSize") or 0)),
        volumes=_sum(_volume(volume)[1] for volume in disk.get("Volumes") or ()),
        cache=_sum(0 if record.get("Shared") else record.get("Size") for record in _cache(disk)),
    )


def reclaimable_space(disk: Json, live: Collection[str], options: PruneOptions) -> DiskUsage:
    """What a prune would remove. ``live`` are tasks that have not ended: theirs stays."""
    prunable = [
        container
        for container in disk.get("Containers") or ()
        if _is_prunable_container(container, live)
    ]
    # What only these have goes after them.
    released = Counter(str(container.get("ImageID")) for container in prunable)
    released.update(
        str(m.get("Name")) for container in prunable for m in container.get("Mounts") or ()
    )
    images = (image for image in disk.get("Images") or () if _is_free(image, released, options))
    volumes = (
        volume
        for volume in disk.get("Volumes") or ()
        if options.volumes and _is_prunable_volume(volume, released)
    )
    return DiskUsage(
        containers=_sum(container.get("SizeRw") for container in prunable),
        images=_sum(image["Size"] - max(image.get("SharedSize") or 0, 0) for image in images),
        volumes=_sum(_volume(volume)[1] for volume in volumes),
        cache=_sum(
            record.get("Size")
            for record in _cache(disk)
            if not (record.get("InUse") or record.get("Shared"))
        ),
    )


def _sum(sizes: Iterable[int | None]) -> DiskAmount:
    """-1 is Docker's word for a size that nobody has counted."""
    valid_sizes = [max(size or 0, 0) for size in sizes]
    return DiskAmount(len(valid_sizes), sum(valid_sizes))


def _is_prunable_container(container: Json, live: Collection[str]) -> bool:
    return container["State"] in _STOPPED and _labels(container).get(_TASK) not in live


def _is_free(image: Json, released: Mapping[str, int], options: PruneOptions) -> bool:
    if (image.get("Containers") or 0) > released.get(str(image.get("Id")), 0):
        return False
    names = [name for name in image.get("RepoTags") or () if name != "<none>:<none>"]
    if not options.all_images:
        return not names
    return options.keep.isdisjoint([*names, *(image.get("RepoDigests") or ())])


def _is_prunable_volume(volume: Json, released: Mapping[str, int]) -> bool:
    """Whether it has no name that somebody gave it, and nobody uses it."""
    users, _ = _volume(volume)
    name = str(volume["Name"])
    is_nameless = _ANONYMOUS in _labels(volume) or _is_digest(name)
    return is_nameless and users == released.get(name, 0)


def _is_digest(name: str) -> bool:
    return len(name) == 64 and set(name) <= set("0123456789abcdef")


def _volume(volume: Json) -> tuple[int, int]:
    """How many containers have it, and its size."""
    usage = volume.get("UsageData") or {}
    return int(usage.get("RefCount", -1)), int(usage.get("Size", 0))


def _cache(disk: Json) -> Iterable[Json]:
    return disk.get("BuildCache") or ()


def _labels(obj: Json) -> Mapping[str, str]:
    return obj.get("Labels") or {}
