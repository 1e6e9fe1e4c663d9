"""``system df`` and ``system prune``: show the disk usage of all nodes, and remove unused data.

On a worker, or a machine outside a cluster, they cover only that machine.
"""

import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT, NODE
from swarmlet.cli.common.table import Column, print_table, render_table
from swarmlet.cli.common.tasks import fetch_tasks
from swarmlet.cli.diagnostics import list_check_targets, query_nodes
from swarmlet.cli.errors import PartialFailure
from swarmlet.cli.system.disk_owners import note_largest_owners, print_owners
from swarmlet.client.api import Client, RemoteError, quote_segment
from swarmlet.client.objects import list_objects
from swarmlet.client.system import get_info
from swarmlet.client.typed import ask, decode
from swarmlet.display.cells import ENDED
from swarmlet.host.core.network_checks import CheckTarget, QueryFailure
from swarmlet.model.api.docker.services import SERVICES
from swarmlet.model.api.docker.storage import (
    DockerImage,
    DockerImages,
    DockerVolume,
    DockerVolumes,
    ImagePruneReport,
    ImagePruneRequest,
    VolumePruneReport,
    VolumeUsageData,
)
from swarmlet.model.api.images import (
    LIST_IMAGES,
    PRUNE_STORE,
    STORE_USAGE,
    SWEEP_STORE,
    ListedImage,
    StorePruneQuery,
    StoreSweep,
    StoreUsage,
)
from swarmlet.model.api_routes import Nothing, Reply, TypedRoute, body_of
from swarmlet.model.compose_projects import CREATED_LABEL, PROJECT_LABEL
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.images.store import STORE_ADDRESSES
from swarmlet.model.json_types import Json
from swarmlet.model.naming import familiar_image_name
from swarmlet.model.quantities import format_bytes

T = TypeVar("T")


# --- disk usage ---------------------------------------------------------------------------------

_TASK: Final = "com.docker.swarm.task.id"
_ANONYMOUS: Final = "com.docker.volume.anonymous"
_STOPPED: Final = frozenset({"created", "exited", "dead"})


class DiskAmount(NamedTuple):
    """A number of objects, and their total size in bytes."""

    number: int = 0
    size: int = 0

    def __add__(self, other: object) -> "DiskAmount":
        assert isinstance(other, DiskAmount)
        return DiskAmount(self.number + other.number, self.size + other.size)


class DiskUsage(NamedTuple):
    containers: DiskAmount = DiskAmount()
    images: DiskAmount = DiskAmount()
    volumes: DiskAmount = DiskAmount()
    cache: DiskAmount = DiskAmount()
    store: DiskAmount = DiskAmount()

    @property
    def size(self) -> int:
        """The total size in bytes."""
        return sum(amount.size for amount in self)


class PruneOptions(NamedTuple):
    """What a prune removes besides the default: unused tagged images, and anonymous volumes.

    Images with a name in ``keep`` are never removed.
    """

    all_images: bool = False
    volumes: bool = False
    keep: frozenset[str] = frozenset()


class MeasuredNode(NamedTuple):
    """A node's ``/system/df``, and the images and the bytes of its part of the cluster's store."""

    engine: Json
    store_images: Sequence[ListedImage] = ()
    store_size: int = 0


def sum_usage(usages: Iterable[DiskUsage]) -> DiskUsage:
    combined = DiskUsage()
    for usage in usages:
        combined = DiskUsage(*(a + b for a, b in zip(combined, usage, strict=True)))
    return combined


def used_space(disk: MeasuredNode) -> DiskUsage:
    """Compute a node's disk usage from ``/system/df``. Shared layers count once."""
    images = decode(disk.engine, DockerImages).images or ()
    return DiskUsage(
        containers=_sum(
            container.get("SizeRw") for container in disk.engine.get("Containers") or ()
        ),
        images=DiskAmount(len(images), int(disk.engine.get("LayersSize") or 0)),
        volumes=_sum(
            _volume(volume)[1] for volume in decode(disk.engine, DockerVolumes).volumes or ()
        ),
        cache=_sum(0 if record.get("Shared") else record.get("Size") for record in _cache(disk)),
        store=DiskAmount(len(disk.store_images), disk.store_size),
    )


def reclaimable_space(
    disk: MeasuredNode, live: Collection[str], options: PruneOptions
) -> DiskUsage:
    """Compute what a prune would remove. Containers of the ``live`` task IDs are kept."""
    prunable = [
        container
        for container in disk.engine.get("Containers") or ()
        if _is_prunable_container(container, live)
    ]
    # Images and volumes that only these containers use become unused too.
    released = Counter(str(container.get("ImageID")) for container in prunable)
    released.update(
        str(m.get("Name")) for container in prunable for m in container.get("Mounts") or ()
    )
    images = (
        image
        for image in decode(disk.engine, DockerImages).images or ()
        if _is_free(image, released, options)
    )
    volumes = (
        volume
        for volume in decode(disk.engine, DockerVolumes).volumes or ()
        if options.volumes and _is_prunable_volume(volume, released)
    )
    own = _sum(image.own_size for image in images)
    return DiskUsage(
        containers=_sum(container.get("SizeRw") for container in prunable),
        # The containerd store counts compressed layers for each image, but not in its total.
        images=own._replace(size=min(own.size, int(disk.engine.get("LayersSize") or own.size))),
        volumes=_sum(_volume(volume)[1] for volume in volumes),
        cache=_sum(
            record.get("Size")
            for record in _cache(disk)
            if not (record.get("InUse") or record.get("Shared"))
        ),
        store=_sum(
            image.unique_size
            for image in disk.store_images
            if not image.services and (options.all_images or not image.tags)
        ),
    )


def _sum(sizes: Iterable[int | None]) -> DiskAmount:
    """Count and add up sizes. Docker reports -1 for an unknown size."""
    valid_sizes = [max(size or 0, 0) for size in sizes]
    return DiskAmount(len(valid_sizes), sum(valid_sizes))


def _is_prunable_container(container: Json, live: Collection[str]) -> bool:
    if CREATED_LABEL in _labels(container):
        return False
    # A task that has taken a container over is in its name, and not in its labels.
    named_tasks = {name.rpartition(".")[2] for name in container.get("Names") or ()}
    is_live = any(task in live for task in (_labels(container).get(_TASK), *named_tasks))
    return container["State"] in _STOPPED and not is_live


def _is_free(image: DockerImage, released: Mapping[str, int], options: PruneOptions) -> bool:
    if image.containers > released.get(image.id, 0):
        return False
    names = [name for name in image.repo_tags or () if name != "<none>:<none>"]
    if names and not options.all_images:
        return False
    return options.keep.isdisjoint([*names, *(image.repo_digests or ())])


def _is_prunable_volume(volume: DockerVolume, released: Mapping[str, int]) -> bool:
    """Whether a volume is anonymous, and unused once the prunable containers are gone."""
    users, _ = _volume(volume)
    name = volume.name
    is_nameless = _ANONYMOUS in (volume.labels or {}) or bool(ENGINE_ID.fullmatch(name))
    return is_nameless and users == released.get(name, 0)


def _volume(volume: DockerVolume) -> tuple[int, int]:
    """Return the number of containers that use a volume, and its size."""
    usage = volume.usage_data or VolumeUsageData(ref_count=-1)
    return usage.ref_count, usage.size


def _cache(disk: MeasuredNode) -> Iterable[Json]:
    return disk.engine.get("BuildCache") or ()


def _labels(obj: Json) -> Mapping[str, str]:
    return obj.get("Labels") or {}


# --- commands -----------------------------------------------------------------------------------

#: Timeout in seconds for an engine to measure or prune its disk, which reads all its volumes.
DISK_TIMEOUT: Final = 600.0


_NODE: Final = Column("NODE", "Node")
_KINDS: Final = (
    Column("CONTAINERS", "Containers"),
    Column("IMAGES", "Images"),
    Column("VOLUMES", "Volumes"),
    Column("BUILD CACHE", "BuildCache"),
)
_UNUSED: Final = (_NODE, *_KINDS, Column("IN ALL", "Size"))
_USAGE_COLUMNS: Final = (*_UNUSED, Column("UNUSED", "Unused"))
_RECLAIMED_COLUMNS: Final = (
    _NODE,
    Column("CONTAINERS", "Containers"),
    Column("NETWORKS", "Networks"),
    Column("VOLUMES", "Volumes"),
    Column("IMAGES", "Images"),
    Column("FREED", "Freed"),
)


@click.command(
    epilog=example(
        "swarmlet system df", "swarmlet system df -v w1", "swarmlet system df --format json"
    )
)
@click.argument("node", default="", type=NODE)
@click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="List all that fills the disks, other folders too, and how to free it.",
)
@FORMAT
@pass_app
def df(app: App, node: str, *, verbose: bool) -> None:
    """Show the free space of all nodes, what fills their disks, and how much of it is unused.

    NODE shows one node, as with --verbose. A worker shows only its own disk.
    """
    if verbose or node:
        print_owners(app, node)
        return
    by_node, missing = _measure(app)
    live, options = _live(app), PruneOptions(all_images=True, volumes=True, keep=_images(app))
    usage = {name: used_space(disk) for name, disk in by_node.items()}
    free = {name: reclaimable_space(disk, live, options) for name, disk in by_node.items()}
    rows = [
        _row(name, usage) | {"Unused": format_bytes(free[name].size)}
        for name, usage in usage.items()
    ]
    if len(rows) > 1 and app.style == "table":
        size = sum_usage(free.values()).size
        rows.append(_row("all", sum_usage(usage.values())) | {"Unused": format_bytes(size)})
    print_table(app, _with_store(_USAGE_COLUMNS, rows), rows)
    if app.style == "table":
        note_largest_owners(app, named=missing)
    _name_missing(app, missing)


@click.command(epilog=example("swarmlet system prune", "swarmlet system prune --all --yes"))
@click.option(
    "-a", "--all", "every", is_flag=True, help="Also remove unused images that have names."
)
@click.option("--volumes", is_flag=True, help="Also remove unused volumes without a name.")
@click.option(
    "-y", "--yes", "-f", "--force", "yes", is_flag=True, help="Do not ask for confirmation."
)
@FORMAT
@pass_app
def prune(app: App, *, every: bool, volumes: bool, yes: bool) -> None:
    """Remove unused data on all nodes: ended containers, networks, images and build cache.

    Images of the cluster's services stay, also on nodes that do not run them at the moment. So do
    the containers and networks of Docker Compose. A worker prunes only itself.
    """
    options = PruneOptions(all_images=every, volumes=volumes, keep=_images(app))
    if not yes:
        _preview(app, options)
    if _stored_images(app):
        report = ask(app.client, PRUNE_STORE, StorePruneQuery(all=every))
        for image in report.images_deleted:
            app.note(f"image {image}  removed from the cluster's store")
    reclaimed, missing = _query_nodes(
        app, lambda client, prefix: _prune(client, prefix, options), "pruned"
    )
    rows = [{"Node": name, **cells} for name, cells in reclaimed.items()]
    print_table(app, _RECLAIMED_COLUMNS, rows)
    _name_missing(app, missing)


def _preview(app: App, options: PruneOptions) -> None:
    """Show what a prune would remove, and ask for confirmation. Raises NotConfirmed."""
    by_node, missing = _measure(app)
    live = _live(app)
    usages = {name: reclaimable_space(disk, live, options) for name, disk in by_node.items()}
    rows = [_row(name, usage) for name, usage in usages.items()]
    for line in render_table(_with_store(_UNUSED, rows), rows, width=app.width()):
        app.note(line)
    for name, reason in missing.items():
        app.warn(f"{name} does not answer, so nothing is removed there: {reason.message}")
    size = format_bytes(sum_usage(usages.values()).size)
    app.confirm(f"This removes all of the above ({size}), and unused networks.", assume_yes=False)


def _query_nodes(
    app: App, request: Callable[[Client, str], T], done: str
) -> tuple[dict[str, T], dict[str, QueryFailure]]:
    """Run a request against every node; return replies and failures by node name."""
    info = get_info(app.client)
    client = app.client_with_timeout(timeout=DISK_TIMEOUT)
    if not info.swarm.control_available:
        return {info.name: request(client, "")}, {}
    nodes = sorted(list_check_targets(app), key=lambda node: (node.name, node.id))
    replies, failures = query_nodes(
        app,
        [node for node in nodes if node.up],
        lambda node: request(client, f"/swarmlet/nodes/{quote_segment(node.id)}"),
        done=done,
    )
    failures |= {node.id: QueryFailure("it is down", "") for node in nodes if not node.up}
    names = _names(nodes)
    return (
        {names[node.id]: replies[node.id] for node in nodes if node.id in replies},
        {names[node.id]: failures[node.id] for node in nodes if node.id in failures},
    )


def _names(nodes: Sequence[CheckTarget]) -> Mapping[str, str]:
    """Map node IDs to display names, which include the ID if two nodes share a name."""
    names = [node.name for node in nodes]
    return {
        node.id: node.name if names.count(node.name) == 1 else f"{node.name} ({node.id})"
        for node in nodes
    }


def _measure(app: App) -> tuple[dict[str, MeasuredNode], dict[str, QueryFailure]]:
    """Fetch each node's ``/system/df``, plus its disk usage for the cluster's image store."""
    stored = _stored_images(app)

    def measure(client: Client, prefix: str) -> MeasuredNode:
        held = [i for i in stored if any(prefix.endswith(node.id) for node in i.nodes)]
        usage = _ask_store(client, STORE_USAGE, prefix) or StoreUsage(0)
        return MeasuredNode(client.get(f"{prefix}/system/df"), held, usage.size)

    return _query_nodes(app, measure, "measured")


def _stored_images(app: App) -> list[ListedImage]:
    return _ask_store(app.client, LIST_IMAGES) or []


def _ask_store(client: Client, route: TypedRoute[Nothing, Reply], prefix: str = "") -> Reply | None:
    """Call the image store's API; None if the daemon refuses, as an old one or a worker may."""
    try:
        return decode(client.call(route.method, prefix + route.path), route.reply)
    except RemoteError:
        return None


def _images(app: App) -> frozenset[str]:
    """Return the engine's names for all images that services use or can roll back to."""
    if not get_info(app.client).swarm.control_available:
        return frozenset()
    images = set[str]()
    for service in list_objects(app.client, SERVICES):
        for image in {spec.task_template.container.image for spec in service.specs} - {""}:
            name, _, digest = image.partition("@")
            images.add(familiar_image_name(name))
            if digest:
                images.add(f"{familiar_image_name(name).rpartition(':')[0]}@{digest}")
    for stored in _stored_images(app):
        if stored.services:
            images.update(f"{at}/{stored.repository}@{stored.digest}" for at in STORE_ADDRESSES)
    return frozenset(images)


def _live(app: App) -> frozenset[str]:
    """Return the IDs of tasks that have not ended; none on a worker, which cannot list them."""
    if not get_info(app.client).swarm.control_available:
        return frozenset()
    return frozenset(task.id for task in fetch_tasks(app) if task.status.state not in ENDED)


def _prune(client: Client, prefix: str, options: PruneOptions) -> dict[str, str]:
    """Prune one node, containers first: removing them frees networks, volumes and images."""

    def remove(kind: str, body: Json = None, **filters: str) -> Json:
        query = {"filters": json.dumps({key: [value] for key, value in filters.items()})}
        return client.post(f"{prefix}/{kind}/prune", body, query) or {}

    # A stopped Compose project would lose its anonymous volumes, and an import its way back.
    containers = remove("containers", **{"label!": CREATED_LABEL})
    networks = remove("networks", **{"label!": PROJECT_LABEL})
    volumes = decode(remove("volumes") if options.volumes else {}, VolumePruneReport)
    keep = body_of(ImagePruneRequest(tuple(sorted(options.keep)))) if options.keep else None
    dangling = "false" if options.all_images else "true"
    images = decode(remove("images", keep, dangling=dangling), ImagePruneReport)
    try:
        cache = remove("build")
    except RemoteError as error:
        if error.status != 404:  # Podman has no such route
            raise
        cache = {}
    store = _ask_store(client, SWEEP_STORE, prefix) or StoreSweep(0)
    freed = volumes.space_reclaimed + images.space_reclaimed + store.space_reclaimed
    freed += sum(report.get("SpaceReclaimed") or 0 for report in (containers, networks, cache))
    return {
        "Containers": str(len(containers.get("ContainersDeleted") or ())),
        "Networks": str(len(networks.get("NetworksDeleted") or ())),
        "Volumes": str(len(volumes.volumes_deleted or ())),
        "Images": str(sum(bool(e.deleted) for e in images.images_deleted or ())),
        "Freed": format_bytes(freed),
    }


def _row(name: str, usage: DiskUsage) -> dict[str, str]:
    return {
        "Node": name,
        "Containers": _amount(usage.containers),
        "Images": _amount(usage.images),
        "Volumes": _amount(usage.volumes),
        "BuildCache": _amount(usage.cache),
        "Store": _amount(usage.store),
        "Size": format_bytes(usage.size),
    }


def _with_store(columns: Sequence[Column], rows: Sequence[Mapping[str, str]]) -> list[Column]:
    """Add the column IMAGE STORE if some node stores images."""
    store = [Column("IMAGE STORE", "Store")] if any(row["Store"] != "0" for row in rows) else []
    return [*columns[: len(_KINDS) + 1], *store, *columns[len(_KINDS) + 1 :]]


def _amount(total: DiskAmount) -> str:
    return f"{total.number} ({format_bytes(total.size)})" if any(total) else "0"


def _name_missing(app: App, missing: Mapping[str, QueryFailure]) -> None:
    """Warn of each node that did not answer, then raise PartialFailure if there is one."""
    for name, reason in missing.items():
        app.warn(f"{name} is not included: {reason.message}")
    if missing:
        raise PartialFailure(
            f"{', '.join(missing)} did not answer", advice="swarmlet doctor --cluster says more"
        )
