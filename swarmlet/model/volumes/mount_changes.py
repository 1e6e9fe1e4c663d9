"""Warnings for a service update that mounts different data at a path."""

import posixpath
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from swarmlet.model.naming import SLOT_TEMPLATE
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.specs import Driver, Mount, ServiceSpec, VolumeOptions
from swarmlet.model.template_expansion import expand_text
from swarmlet.model.templates import FIELDS, LABELS, BadTemplate, TemplateScope

_VOLUME_TYPES: Final = frozenset({"volume", "cluster"})

#: Expands each template field to itself, because most differ from task to task.
_UNEXPANDED: Final = {field: "{{" + field + "}}" for field in FIELDS}


class _Storage(NamedTuple):
    """The storage behind a path in a task. The default is the container's own file system."""

    type: str = ""
    source: str = ""
    subpath: PurePosixPath = PurePosixPath()
    #: Never shown: its options may hold a password.
    driver: Driver | None = None

    @property
    def place(self) -> tuple[str, str, PurePosixPath | None]:
        """Where the data lies: the mount's type, source and subpath. The driver is left out."""
        has_subpath = self.source and self.subpath.name
        return self.type, self.source, self.subpath if has_subpath else None

    def describe(self, spec: ServiceSpec) -> str:
        if not self.type:
            return "no volume"
        if not self.source:
            return "an anonymous volume" if self.type == "volume" else f"a {self.type}"
        noun = "host path" if self.type == "bind" else self.type
        first, *others = names_in_slots(self.source, spec)
        names = f"{first} … {others[-1]}" if others else first
        return f"{noun} {names}" + (f" (subpath {self.subpath})" if self.subpath.name else "")


def names_in_slots(source: str, spec: ServiceSpec) -> list[str]:
    """The names that a mount's source has for a service's replicas, as ``volume ls`` shows them."""
    if spec.is_global or spec.is_job or SLOT_TEMPLATE not in source:
        return [source]
    slots = range(1, max(spec.replicas, 1) + 1)
    return [source.replace(SLOT_TEMPLATE, str(slot)) for slot in slots]


def changed_volume_warnings(old: ServiceSpec, new: ServiceSpec) -> Iterator[SpecNotice]:
    """Yield a warning for each path that loses its volume or gets another host path."""
    old_mounts = _mounts_by_path(old)
    new_mounts = _mounts_by_path(new)
    told: set[PurePosixPath] = set()
    for path in sorted(old_mounts.keys() | new_mounts.keys()):
        former = next((each for each in (path, *path.parents) if each in old_mounts), path)
        if former in told:
            continue  # the line for the whole mount covers a new one inside it
        before = _storage_at(path, old_mounts)
        after = _storage_at(path, new_mounts)
        is_replaced_bind = before.type == "bind" and path in old_mounts and path in new_mounts
        if before == after or not (before.type in _VOLUME_TYPES or is_replaced_bind):
            continue
        if before.place == after.place:
            text = (
                f"service {new.name}: {before.describe(old)} at {path} gets another driver or "
                "other options, but nodes that have the volume keep the old ones; "
                "give it another name"
            )
        else:
            way_back = ": if you still need it, mount it again" if before.source else ""
            text = (
                f"service {new.name}: {path} changes from {before.describe(old)} "
                f"to {after.describe(new)}; the data is not copied{way_back}"
            )
        told.add(path)
        yield SpecNotice(text, NoticeCause.VOLUME_CHANGED, (new.name, str(path), before.source))


def _storage_at(path: PurePosixPath, mounts: Mapping[PurePosixPath, _Storage]) -> _Storage:
    """The mount at a path, or else the part of the closest mount above it."""
    for target in (path, *path.parents):
        if storage := mounts.get(target):
            return storage._replace(subpath=storage.subpath / path.relative_to(target))
    return _Storage()


def _mounts_by_path(spec: ServiceSpec) -> dict[PurePosixPath, _Storage]:
    scope = TemplateScope({**_UNEXPANDED, ".Service.Name": spec.name, LABELS: spec.labels})
    return {
        PurePosixPath(posixpath.normpath(_expand(mount.target, scope))): _storage_of(mount, scope)
        for mount in spec.task_template.container.mounts
    }


def _storage_of(mount: Mount, scope: TemplateScope) -> _Storage:
    options = mount.volume_options or VolumeOptions()
    driver = options.driver_config or Driver()
    driver_options = {name: _expand(text, scope) for name, text in driver.options.items()}
    return _Storage(
        type=mount.type or "bind",
        source=_expand(mount.source, scope),
        subpath=PurePosixPath(options.subpath),
        driver=Driver(name=driver.name or "local", options=driver_options),
    )


def _expand(text: str, scope: TemplateScope) -> str:
    with suppress(BadTemplate):
        return expand_text(text, scope)
    return text
