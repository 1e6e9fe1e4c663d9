"""What a backup of the cluster holds, and what it leaves out."""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping

import msgspec

from swarmlet import __version__
from swarmlet.control.volumes.settings import services_of
from swarmlet.model.autoscaling import CURRENT_LABEL
from swarmlet.model.cluster_backups import layout
from swarmlet.model.cluster_name import UNNAMED
from swarmlet.model.objects import StoredImage
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes import backup_secrets, labels
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.runtime.clock import Instant
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels


def images_in_use(view: StoreView) -> dict[str, StoredImage]:
    """The stored images that a restored cluster would start, by :func:`layout.image_key`."""
    names = set[str]()
    for service in view.services():
        # During an update that is paused or on trial, a service also runs its earlier version.
        specs = [service.spec, service.stable.spec]
        if service.fallback:
            specs.append(service.fallback.spec)
        names.update(spec.task_template.container.image for spec in specs)
    images = filter(None, map(view.images.resolve, sorted(names)))
    return {layout.image_key(image.blobs): image for image in images}


def digest(view: StoreView) -> str:
    """A digest of those parts of the state whose change triggers a backup before the schedule.

    It leaves out what changes by itself, such as tasks and the replicas of autoscaling.
    """
    cluster = view.cluster
    assert cluster is not None
    served = (row.served for row in view.certificates.ordered().values())
    facts = (
        # A restore would make a revoked client or token valid again.
        (cluster.id, cluster.root_ca, cluster.tokens, cluster.unlock_key, cluster.api_clients),
        [certificate.fingerprint for certificate in served if certificate],
        view.cluster_backups,
        sorted(stored.id for stored in (*view.secrets.all(), *view.configs.all())),
        sorted(images_in_use(view)),
        # A restore must know where to look for a volume.
        [(g.names, sorted(r.repository for r in g.backups)) for g in view.volumes.ordered()],
        # A restored cluster would roll back a deployment that was saved while it was open.
        sorted((h[-1].id, h[-1].state.is_open) for h in view.deployments.values() if h),
        # It would start what a user has stopped, and keep stopped what has been started since.
        sorted(view.stopped),
    )
    checksum = hashlib.sha256(msgspec.msgpack.encode(facts))
    for service in sorted(view.services(), key=lambda service: service.id):
        spec = service.spec
        asked = {name: value for name, value in spec.labels.items() if name != CURRENT_LABEL}
        parts = (spec.task_template.container, spec.ports, asked)
        checksum.update(msgspec.msgpack.encode((service.id, parts)))
    return checksum.hexdigest()[:32]


def volumes_with_data(view: StoreView) -> Iterator[VolumeGroup]:
    """The managed volumes that have something to back up."""
    for group in view.volumes.ordered():
        if group.has_data and not all(map(is_anchor, group.names)):
            yield group


def manifest(
    view: StoreView, now: Instant, snapshots: Mapping[str, str], as_text: Callable[[Instant], str]
) -> layout.BackupManifest:
    """Build the list of contents for a backup of the cluster as it is now.

    ``snapshots`` maps the key of each image to its snapshot.
    """
    cluster = view.cluster
    assert cluster is not None
    stacks = defaultdict[str, list[str]](list)
    for service in view.services():
        stacks[stack_of(service.spec)].append(service.spec.name)
    nodes = (
        layout.ManifestNode(
            hostname=node.hostname,
            role=node.role,
            address=node.status.addr,
            labels=node.spec.labels,
        )
        for node in sorted(view.nodes(), key=lambda node: node.hostname)
    )
    volumes = (
        layout.ManifestVolume(
            name=name,
            node=node_name(view, group.primary) if group.primary else "",
            services=tuple(sorted(service.spec.name for service in services_of(view, group))),
            repository=repository_of(view, group),
            backed_up=as_text(group.backed_up_at) if group.backed_up_at else "",
        )
        for group in volumes_with_data(view)
        for name in group.names
    )
    images = (
        layout.ManifestImage(
            id=image.id,
            size=sum(image.blobs.values()),
            cached=image.cached,
            snapshot=snapshots.get(key, ""),
        )
        for key, image in images_in_use(view).items()
    )
    return layout.BackupManifest(
        cluster_id=cluster.id,
        cluster_name="" if cluster.spec.name == UNNAMED else cluster.spec.name,
        version=__version__,
        taken=as_text(now),
        nodes=tuple(nodes),
        stacks={stack: tuple(sorted(names)) for stack, names in sorted(stacks.items())},
        secrets=len(list(view.secrets.all())),
        volumes=tuple(volumes),
        images=tuple(images),
    )


def repository_of(view: StoreView, group: VolumeGroup) -> str:
    """The repository to which a volume is backed up, or was last; "" if there is none."""
    last = group.backups[-1].repository if group.backups else ""
    return labels.REPOSITORY.get(group_labels(view, group), last)


def secret_with_password(view: StoreView, password: str) -> str:
    """The name of a secret that gives a password away to nodes and deployers; "" if none does."""
    for secret in sorted(view.secrets.all(), key=lambda secret: secret.spec.name):
        if backup_secrets.reveals(secret.data, password):
            return secret.spec.name
    return ""
