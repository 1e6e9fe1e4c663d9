"""Refuses a deployment that would go wrong because of how its files are read: as Compose or not."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.tasks import fetch_tasks
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.stacks.absolute_paths import missing_on_nodes
from swarmlet.client.api import encode_filters
from swarmlet.errors import FailedPrecondition
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.specs import Mount, ServiceSpec
from swarmlet.model.system_paths import is_within
from swarmlet.stack.compose.signs import name_in_own_check

Specs = Mapping[str, ServiceSpec]

_NOTHING: Final = "nothing was deployed"


# --- a change of meaning ------------------------------------------------------------------------


def require_same_data(app: App, desired: Specs, current: Specs) -> None:
    """Raise FailedPrecondition if switching ``--as-compose`` parts a service from its data."""
    for name in sorted(desired.keys() & current.keys()):
        old, new = current[name], desired[name]
        if (AS_COMPOSE_LABEL in old.labels) == (AS_COMPOSE_LABEL in new.labels):
            continue
        paths = sorted({path for path, *_ in _storage(old) ^ _storage(new)})
        if paths and has_process(app, name):
            option = "--as-compose" if AS_COMPOSE_LABEL in new.labels else "--no-as-compose"
            raise FailedPrecondition(
                f"with {option}, service {name} would not find the data that it has at "
                f"{', '.join(paths)}; {_NOTHING}",
                advice=f"save what you need with swarmlet cp {name}:{paths[0]} FOLDER, then run "
                f"swarmlet stop {name} and deploy again",
            )


def has_process(app: App, service: str) -> bool:
    """Whether a task of a service is starting or running."""
    found = fetch_tasks(app, encode_filters(service=[service]))
    return any(task.status.state in ("starting", "running") for task in found)


def _storage(spec: ServiceSpec) -> set[tuple[str, str, str]]:
    """The target, type and source of each writable mount of a service, except tmpfs."""
    mounts = (m for m in spec.task_template.container.mounts if not m.read_only)
    return {(m.target.rstrip("/"), m.type, m.source) for m in mounts if m.type != "tmpfs"}


# --- files that need Compose's meaning ----------------------------------------------------------


def require_passable_checks(desired: Specs, current: Specs) -> None:
    """Raise InvalidSpec for a new service whose health check waits for itself."""
    for name, spec in desired.items():
        if name not in current and _wants_tasks(spec) and (host := name_in_own_check(spec)):
            raise InvalidSpec(
                f"service {name} can never become healthy; {_NOTHING}",
                why=f"its health check asks {host}, a name that leads only to healthy tasks",
                advice="deploy with --as-compose, or write 127.0.0.1 in the check",
            )


def require_mounted_paths(
    app: App, relative: Sequence[str], desired: Specs, current: Specs
) -> None:
    """Raise InvalidSpec for new mounts of ``relative`` paths, made absolute, that no node has."""
    needed = set(_needed_sources(desired, current)).intersection(relative)
    lacking = missing_on_nodes(app, needed)
    binds = [mount for spec in desired.values() for mount in _binds(spec)]
    missing = [path for path in lacking if not _may_be_made(path, binds, lacking)]
    if missing:
        more = f" and {len(missing) - 1} more of the mounted paths" if missing[1:] else ""
        raise InvalidSpec(
            f"no node has {missing[0]}{more}; {_NOTHING}",
            why="a bind mount names a path on the nodes, and nothing is copied there from here",
            advice="deploy with --as-compose, which sends files and keeps data folders; or create "
            "the path on the nodes",
        )


def _needed_sources(desired: Specs, current: Specs) -> Iterator[str]:
    for name, spec in desired.items():
        known = {mount.source for mount in _binds(current[name])} if name in current else ()
        if _wants_tasks(spec):
            yield from (mount.source for mount in _binds(spec) if mount.source not in known)


def _may_be_made(path: str, binds: Sequence[Mount], missing: Sequence[str]) -> bool:
    """Whether the engine or another service of the stack may still create a path."""
    for mount in binds:
        is_created = mount.bind_options is not None and mount.bind_options.create_mountpoint
        if is_created and is_within(mount.source, path):
            return True
        can_write = not mount.read_only and (is_created or mount.source not in missing)
        if can_write and is_within(path, mount.source):
            return True
    return "{{" in path


def _binds(spec: ServiceSpec) -> list[Mount]:
    return [mount for mount in spec.task_template.container.mounts if mount.type == "bind"]


def _wants_tasks(spec: ServiceSpec) -> bool:
    return spec.mode.replicated is None or spec.mode.replicated.replicas != 0
