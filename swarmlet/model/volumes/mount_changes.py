"""Compares the places in which services have had their data with those that they are to get.

A place is a volume, or a part of one. A mount covers a place if that lies within it.
"""

import posixpath
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Final

from msgspec.structs import replace

from swarmlet.model.naming import SLOT_TEMPLATE, STACK_LABEL
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.specs import Driver, Mount, ServiceSpec, VolumeOptions, stack_of
from swarmlet.model.template_expansion import expand_text
from swarmlet.model.templates import FIELDS, LABELS, BadTemplate, TemplateScope
from swarmlet.model.volumes.service_mounts import ServiceMounts, Storage

_VOLUME_TYPES: Final = frozenset({"volume", "cluster"})

#: Expands each template field to itself, because most differ from task to task.
_UNEXPANDED: Final = {field: "{{" + field + "}}" for field in FIELDS}


def mounts_in(spec: ServiceSpec) -> ServiceMounts:
    scope = TemplateScope({**_UNEXPANDED, ".Service.Name": spec.name, LABELS: spec.labels})
    return ServiceMounts(
        name=spec.name,
        slots=0 if spec.is_global or spec.is_job else max(spec.replicas, 1),
        by_target={
            posixpath.normpath(_expand(mount.target, scope)): _storage_of(mount, spec, scope)
            for mount in spec.task_template.container.mounts
        },
    )


def _storage_of(mount: Mount, spec: ServiceSpec, scope: TemplateScope) -> Storage:
    options = mount.volume_options or VolumeOptions()
    driver = options.driver_config or Driver()
    driver_options = {name: _expand(text, scope) for name, text in driver.options.items()}
    return Storage(
        type=mount.type or "bind",
        source=_expand(mount.source, scope),
        subpath=_joined(options.subpath),
        is_own=options.labels.get(STACK_LABEL) == stack_of(spec),
        driver=Driver(name=driver.name or "local", options=driver_options),
    )


def _expand(text: str, scope: TemplateScope) -> str:
    with suppress(BadTemplate):
        return expand_text(text, scope)
    return text


def _joined(*parts: str | PurePosixPath) -> str:
    path = PurePosixPath(*parts)
    return str(path) if path.name else ""


# --- places -------------------------------------------------------------------------------------


def _covers(outer: Storage, inner: Storage) -> bool:
    is_same_source = (outer.type, outer.source) == (inner.type, inner.source)
    return is_same_source and PurePosixPath(inner.subpath).is_relative_to(outer.subpath)


def is_same_place(one: Storage, other: Storage) -> bool:
    if not one.source:
        return one.type == other.type and not other.source
    return _covers(one, other) and _covers(other, one)


def _storage_at(path: PurePosixPath, mounts: ServiceMounts) -> Storage:
    """The mount at a path, or else the part of the closest mount above it."""
    for target in (path, *path.parents):
        if storage := mounts.by_target.get(str(target)):
            return replace(storage, subpath=_joined(storage.subpath, path.relative_to(target)))
    return Storage()


def _path_of(place: Storage, mounts: ServiceMounts) -> PurePosixPath | None:
    """Where a service sees a place, if it does."""
    for target, storage in sorted(mounts.by_target.items()):
        if _covers(storage, place):
            path = target / PurePosixPath(place.subpath).relative_to(storage.subpath)
            # Another mount may hide it.
            if is_same_place(_storage_at(path, mounts), place):
                return path
    return None


def _mounted_parts(place: Storage, services: Iterable[ServiceMounts]) -> list[str]:
    """The subpaths of the mounts that lie within a place."""
    storages = (storage for service in services for storage in service.by_target.values())
    return sorted({storage.subpath for storage in storages if _covers(place, storage)})


def _names_in_slots(source: str, mounts: ServiceMounts) -> list[str]:
    """The names that a mount's source has for a service's replicas, as ``volume ls`` shows them."""
    if not mounts.slots or SLOT_TEMPLATE not in source:
        return [source]
    return [source.replace(SLOT_TEMPLATE, str(slot + 1)) for slot in range(mounts.slots)]


# --- a service that gets other mounts -----------------------------------------------------------


def changed_volume_warnings(old: ServiceSpec, new: ServiceSpec) -> Iterator[SpecNotice]:
    return changed_mounts(mounts_in(old), mounts_in(new))


def changed_mounts(old: ServiceMounts, new: ServiceMounts) -> Iterator[SpecNotice]:
    """Yield a notice for each path that loses its volume or gets another host path."""
    old_paths = set(map(PurePosixPath, old.by_target))
    new_paths = set(map(PurePosixPath, new.by_target))
    told: set[PurePosixPath] = set()
    for path in sorted(old_paths | new_paths):
        former = next((each for each in (path, *path.parents) if each in old_paths), path)
        if former in told:
            continue  # the line for the whole mount covers a new one inside it
        before = _storage_at(path, old)
        after = _storage_at(path, new)
        is_replaced_bind = before.type == "bind" and path in old_paths and path in new_paths
        if not (before.type in _VOLUME_TYPES or is_replaced_bind):
            continue
        if not is_same_place(before, after):
            change = f"{path} changes from {_describe(before, old)} to {_describe(after, new)}"
            text = f"service {new.name}: {change}; {_fate_of(before, new)}"
        elif before.driver and before.driver != after.driver:
            text = (
                f"service {new.name}: {_describe(before, old)} at {path} gets another driver or "
                "other options, but nodes that have the volume keep the old ones; "
                "give it another name"
            )
        else:
            continue
        told.add(path)
        yield SpecNotice(text, NoticeCause.VOLUME_CHANGED, (new.name, str(path), before.source))


def _fate_of(place: Storage, new: ServiceMounts) -> str:
    if not place.source:
        return "the data is not copied"
    if path := _path_of(place, new):
        return f"its data is now at {path}"
    if parts := _mounted_parts(place, [new]):
        return f"it keeps only {', '.join(parts)}, and any data beside that is left behind"
    return "the data is not copied: if you still need it, mount it again"


def _describe(storage: Storage, mounts: ServiceMounts) -> str:
    if not storage.type:
        return "no volume"
    if not storage.source:
        return "an anonymous volume" if storage.type == "volume" else f"a {storage.type}"
    noun = "host path" if storage.type == "bind" else storage.type
    first, *others = _names_in_slots(storage.source, mounts)
    names = f"{first} … {others[-1]}" if others else first
    return f"{noun} {names}" + (f" (subpath {storage.subpath})" if storage.subpath else "")


# --- services that go ---------------------------------------------------------------------------


def uncovered_places(
    services: Iterable[ServiceMounts], others: Collection[ServiceMounts]
) -> Iterator[tuple[ServiceMounts, Storage]]:
    """The places of ``services`` in their stack's volumes that none of the ``others`` covers."""
    covering = [storage for other in others for storage in other.by_target.values()]
    for service in services:
        for place in service.by_target.values():
            is_covered = any(_covers(storage, place) for storage in covering)
            if place.is_named_volume and place.is_own and not is_covered:
                yield service, place


def describe_left(
    service: ServiceMounts, place: Storage, wanted: Iterable[ServiceMounts]
) -> list[str]:
    """Name a place that is left behind, once for each volume that it stands for."""
    notes = [f"subpath {place.subpath}"] if place.subpath else []
    if parts := _mounted_parts(place, wanted):
        notes.append(f"except {', '.join(parts)}")
    note = f" ({', '.join(notes)})" if notes else ""
    return [name + note for name in _names_in_slots(place.source, service)]
