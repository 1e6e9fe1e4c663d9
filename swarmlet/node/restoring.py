"""What a cluster begins with that is made of a backup: the state of before, and one new manager.

It is another cluster than the one that was backed up, under the same CA and with the same tokens:
its identifier is new, so no node of the old one takes orders from it, or it from them
(:mod:`swarmlet.node.port`). All of them may be alive still. They join anew; until then they are not
in it, and what they ran runs elsewhere. See docs/design/security.md.
"""

from msgspec.structs import replace

from swarmlet.api.backend import FormerNode
from swarmlet.clock import Rng, WallClock
from swarmlet.errors import Damaged, FailedPrecondition, InvalidInput
from swarmlet.model import defaults, ids
from swarmlet.model.objects import Cluster, Node, NodeStatus
from swarmlet.model.specs import Availability, NodeSpec, Role
from swarmlet.node import addresses, joining
from swarmlet.node.founding import ClusterBootstrap
from swarmlet.security import ca
from swarmlet.security.identity import Identity
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import AnyCommand, Batch, DeleteNode, PutCluster, PutNode
from swarmlet.state.store import Store


def read_backup(state: bytes) -> Store:
    """The state in a backup. Raises InvalidInput for one that this version cannot use."""
    try:
        store = snapshot.restore_store(state)
    except Damaged as exc:
        raise InvalidInput(
            f"this backup cannot be restored: {exc.message}",
            advice="use the version of swarmlet that wrote it, or a later one",
        ) from exc
    if store.cluster is None:
        raise InvalidInput("this backup cannot be restored: it contains no cluster")
    return store


async def require_cluster_lost(store: Store) -> None:
    """Refuse while a manager of the cluster that was backed up answers. Raises FailedPrecondition.

    Both would run every service, and clients would find the one or the other.
    """
    assert store.cluster is not None
    managers = [node.manager_addr for node in store.nodes() if node.manager_addr]
    alive = await joining.find_alive(managers, store.cluster.root_ca.cert)
    if alive:
        raise FailedPrecondition(
            f"the cluster of this backup still runs: one of its managers answers at {alive}",
            advice="join that cluster (swarmlet join-token manager, on that manager, shows how); "
            "if it has no quorum, run swarmlet init --force-new-cluster on that manager, which "
            "keeps more than a backup has; to create a second cluster all the same, use --force",
        )


def former_nodes(store: Store) -> tuple[FormerNode, ...]:
    """Who was in the cluster: operators let them join anew, and give them their labels."""
    nodes = sorted(store.nodes(), key=lambda node: (node.role is not Role.MANAGER, node.hostname))
    return tuple(FormerNode(node.hostname, node.role, node.spec.labels) for node in nodes)


def restore_cluster(
    store: Store, advertise_addr: str, *, hostname: str, now: WallClock, rng: Rng
) -> ClusterBootstrap:
    """Make a cluster of one manager out of the state of another; changes ``store``.

    A machine that had a part in the old one keeps its labels.
    """
    assert store.cluster is not None
    timestamp, node_id = now(), ids.new_id(rng)
    cluster = replace(store.cluster, id=ids.new_id(rng))
    labels = next((n.spec.labels for n in store.nodes() if n.hostname == hostname), {})
    spec = NodeSpec(role=Role.MANAGER, availability=Availability.ACTIVE, labels=labels)
    node = Node(
        id=node_id,
        spec=spec,
        role=Role.MANAGER,
        status=NodeStatus(addr=addresses.split_host_port(advertise_addr)[0], since=timestamp),
        manager_addr=advertise_addr,
    )
    commands: tuple[AnyCommand, ...] = (
        *(DeleteNode(id=old.id, expect=old.version) for old in store.nodes()),
        PutCluster(cluster=cluster, expect=cluster.version),
        PutNode(node=node, expect=0),
    )
    outcomes = fsm.apply(store, Batch(store.format, timestamp, commands), store.index + 1)
    assert not any(outcomes), outcomes
    identity = _identity(cluster, node_id, now=now)
    return ClusterBootstrap(identity, state=snapshot.snapshot_store(store)(), index=store.index)


def _identity(cluster: Cluster, node_id: str, *, now: WallClock) -> Identity:
    key = ca.new_key()
    subject = ca.CertificateSubject(node_id, Role.MANAGER, cluster.id)
    lifetime = defaults.cert_expiry(cluster.spec)
    cert = ca.issue(cluster.issuer, ca.signing_request(key), subject, now=now(), lifetime=lifetime)
    return Identity(node_id, Role.MANAGER, cluster.id, key.decode(), cert, cluster.root_ca.cert)
