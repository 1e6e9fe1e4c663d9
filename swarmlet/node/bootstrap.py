"""Builds the initial state of a new cluster, or of one that is restored from a backup."""

from collections.abc import Collection

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api.backend import InitRequest
from swarmlet.control.subnets import reserved_node_addresses
from swarmlet.errors import FailedPrecondition
from swarmlet.model import defaults, ids
from swarmlet.model.address_conflicts import describe_use, network_conflicts
from swarmlet.model.api.cluster_state import FormerNode
from swarmlet.model.networks import DEFAULT_POOLS, INGRESS, NODE_POOL, NetworkSpec
from swarmlet.model.objects import Cluster, Network, Node, NodeStatus
from swarmlet.model.specs import Availability, ClusterSpec, NodeSpec, Role
from swarmlet.node import addresses, join
from swarmlet.runtime.clock import Instant, Rng, WallClock
from swarmlet.security import ca, ca_rotation, keyring, tokens
from swarmlet.security.identity import Identity
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import (
    FORMAT,
    AnyCommand,
    Batch,
    DeleteNode,
    PutCluster,
    PutNetwork,
    PutNode,
)
from swarmlet.state.ipam import first_free_subnet, subnets_to_avoid, with_safety_margin
from swarmlet.state.store import Store

# --- a new cluster ------------------------------------------------------------------------------


class ClusterBootstrap(msgspec.Struct, frozen=True):
    """The first manager's identity, with a new cluster's commands or a restored snapshot."""

    identity: Identity
    commands: tuple[AnyCommand, ...] = ()
    state: bytes = b""
    index: int = 0


def bootstrap_cluster(
    request: InitRequest,
    advertise_addr: str,
    *,
    subnets: tuple[str, ...] = (),
    now: WallClock,
    rng: Rng,
) -> ClusterBootstrap:
    """Create a cluster's CA and tokens, and its first manager's identity.

    ``subnets`` are this machine's subnets, which its node and the ingress network avoid.
    """
    cluster_id, node_id = ids.new_id(rng), ids.new_id(rng)
    root = ca_rotation.initial_root(request.spec, now())
    cluster = Cluster(
        id=cluster_id,
        spec=_with_default_name(ca_rotation.without_key(request.spec)),
        root_ca=root,
        tokens=tokens.new_pair(ca.digest(root.cert), rng),
        address_pools=request.address_pools,
        subnet_size=request.subnet_size,
        data_port=request.data_port,
        unlock_key=keyring.unlock_key_for(request.spec),
        volume_policy="move",
    )
    spec = NodeSpec(role=Role.MANAGER, availability=request.availability)
    node = _first_manager(node_id, spec, advertise_addr, now())
    return ClusterBootstrap(
        _identity(cluster, node_id, now=now),
        (
            PutCluster(cluster=cluster, expect=0),
            PutNode(node=node, expect=0, avoid=reserved_node_addresses(Store(), subnets)),
            _ingress(cluster, subnets, rng),
        ),
    )


def _ingress(cluster: Cluster, subnets: tuple[str, ...], rng: Rng) -> PutNetwork:
    """The command that creates the ingress network.

    If the host's routes fill the whole pool, the network overlaps them, as in Docker. Raises
    FailedPrecondition if it would then hide the host's gateway or its local network.
    """
    pools = cluster.address_pools or DEFAULT_POOLS
    avoid = subnets_to_avoid(pools, cluster.subnet_size, subnets)
    avoid = with_safety_margin(pools, cluster.subnet_size, avoid)
    free_subnet = first_free_subnet(pools, cluster.subnet_size, [*avoid, NODE_POOL])
    subnet = free_subnet or first_free_subnet(pools, cluster.subnet_size, [NODE_POOL])
    for conflict in network_conflicts(subnets, [(INGRESS, subnet)]):
        if conflict.is_harmful:
            raise FailedPrecondition(
                f"{describe_use(conflict.used)}, but the first network would get {subnet}",
                advice="choose a range that this machine does not use with --default-addr-pool",
            )
    network = Network(
        id=ids.new_id(rng), spec=NetworkSpec(name=INGRESS, driver="overlay", ingress=True)
    )
    return PutNetwork(network=network, avoid=avoid if free_subnet else ())


def _with_default_name(spec: ClusterSpec) -> ClusterSpec:
    """A cluster is called ``default`` unless its spec says otherwise (Engine API)."""
    return msgspec.structs.replace(spec, name=spec.name or "default")


# A restored cluster has the saved state, CA and tokens, one new manager, and a new ID. So its nodes
# and those of the original, which may still run, refuse each other (node/transport.py). Old nodes
# must join again; until then their tasks run elsewhere. See docs/design/security.md.


async def require_cluster_lost(store: Store, *, besides: str = "") -> None:
    """Raise FailedPrecondition if a manager of the backup's cluster still answers.

    ``besides`` is this node's ID there: a manager that has lost its state answers too.
    """
    assert store.cluster is not None
    managers = [addr for node_id, addr in store.manager_addrs().items() if node_id != besides]
    # A recovery that has just begun will restore volumes by itself, and has no --force.
    recovery = store.recovery if store.recovery and not store.recovery.request_id else None
    running: list[str] = []
    async with trio.open_nursery() as nursery:  # at once: a lost machine takes seconds to time out
        if recovery:
            named = {survivor.id for survivor in recovery.survivors}
            nursery.start_soon(_find_running_workers, store, named, running)
        alive = await join.find_alive(managers, store.cluster.root_ca.cert)
    message = f"the cluster of this backup still runs: one of its managers answers at {alive}"
    if alive and recovery:
        raise FailedPrecondition(
            message,
            advice="to try the backup beside it, add --rehearse; if it has no quorum, run swarmlet "
            "init --force-new-cluster on that manager, which keeps what has changed since",
        )
    if alive:
        raise FailedPrecondition(
            message,
            advice="join that cluster (swarmlet join-token manager, on that manager, shows how); "
            "if it has no quorum, run swarmlet init --force-new-cluster on that manager, which "
            "keeps what has changed since the backup; if that manager has an older state, or to "
            "create a second cluster all the same, use --force",
        )
    if running:  # backups would take the place of their data
        raise FailedPrecondition(
            f"these nodes of the lost cluster still run, and may have newer data than the backups: "
            f"{', '.join(sorted(running))}",
            advice="name their machines too, which keeps that data; or switch them off",
        )


async def _find_running_workers(store: Store, named: Collection[str], running: list[str]) -> None:
    """Add to ``running`` each worker of a backup that still answers, unless it is ``named``."""
    assert store.cluster is not None
    authority = store.cluster.root_ca.cert
    # The state has only the managers' ports. ``setup`` gives all nodes the same.
    ports = {addresses.split_host_port(addr)[1] for addr in store.manager_addrs().values()}

    async def ask(node: Node) -> None:
        addrs = [addresses.join_host_port(node.status.addr, port) for port in sorted(ports)]
        if await join.find_alive(addrs, authority, name=node.id):
            running.append(f"{node.hostname} ({node.status.addr})")

    async with trio.open_nursery() as nursery:
        for node in store.nodes():
            if node.status.addr and node.id not in named and not node.manager_addr:
                nursery.start_soon(ask, node)


def require_networks_fit(store: Store, subnets: tuple[str, ...]) -> None:
    """Raise FailedPrecondition if a backup's network would hide this machine's local network."""
    networks = ((network.spec.name, network.subnet) for network in store.networks())
    for conflict in network_conflicts(subnets, networks):
        if conflict.is_harmful:  # a mere risk must not stop a recovery
            raise FailedPrecondition(
                conflict.message, advice=f"restore on a machine that does not use {conflict.taken}"
            )


def former_nodes(store: Store) -> tuple[FormerNode, ...]:
    """The nodes in a backup, so that operators can join and label them again."""
    nodes = sorted(store.nodes(), key=lambda node: (node.role is not Role.MANAGER, node.hostname))
    return tuple(FormerNode(node.hostname, node.role, node.spec.labels) for node in nodes)


def volumes_on(store: Store, node_id: str) -> tuple[str, ...]:
    """The IDs of the volume groups whose primary was this node; none if ``node_id`` is empty."""
    groups = (group for group in store.volumes.ordered() if not (group.shared or group.incomplete))
    return tuple(group.id for group in groups if node_id and group.primary == node_id)


def restore_cluster(  # noqa: PLR0913 - options by keyword
    store: Store,
    advertise_addr: str,
    *,
    hostname: str,
    now: WallClock,
    rng: Rng,
    is_rehearsal: bool = False,
    subnets: tuple[str, ...] = (),
) -> ClusterBootstrap:
    """Turn a backup's state into a cluster with one manager; modifies ``store``.

    The manager keeps the labels of a former node with the same hostname.
    """
    assert store.cluster is not None
    timestamp, node_id = now(), ids.new_id(rng)
    cluster = replace(store.cluster, id=ids.new_id(rng))
    if is_rehearsal:
        cluster = _as_rehearsal(cluster, rng)
    labels = next((n.spec.labels for n in store.nodes() if n.hostname == hostname), {})
    spec = NodeSpec(role=Role.MANAGER, availability=Availability.ACTIVE, labels=labels)
    node = _first_manager(node_id, spec, advertise_addr, timestamp)
    commands: tuple[AnyCommand, ...] = (
        *(DeleteNode(id=old.id, expect=old.version) for old in store.nodes()),
        PutCluster(cluster=cluster, expect=cluster.version),
        PutNode(node=node, expect=0, avoid=reserved_node_addresses(Store(), subnets)),
    )
    outcomes = fsm.apply(store, Batch(FORMAT, timestamp, commands), store.index + 1)
    assert not any(outcomes), outcomes
    identity = _identity(cluster, node_id, now=now)
    return ClusterBootstrap(identity, state=snapshot.snapshot_store(store)(), index=store.index)


def _as_rehearsal(cluster: Cluster, rng: Rng) -> Cluster:
    """Mark a cluster as a rehearsal, and void the real cluster's join tokens and clients in it.

    Both share the CA, so a machine or a deployment with a wrong address would not notice.
    """
    # The clients keep their rights. No certificate has such a serial number.
    clients = (replace(c, serial=ids.new_id(rng), earlier=()) for c in cluster.api_clients)
    return replace(
        cluster,
        is_rehearsal=True,
        tokens=tokens.new_pair(ca.digest(cluster.root_ca.cert), rng),
        api_clients=tuple(clients),
    )


def _first_manager(node_id: str, spec: NodeSpec, addr: str, since: Instant) -> Node:
    status = NodeStatus(addr=addresses.split_host_port(addr)[0], since=since)
    return Node(id=node_id, spec=spec, role=Role.MANAGER, status=status, manager_addr=addr)


def _identity(cluster: Cluster, node_id: str, *, now: WallClock) -> Identity:
    key = ca.new_key()
    subject = ca.CertificateSubject(node_id, Role.MANAGER, cluster.id)
    lifetime = defaults.cert_expiry(cluster.spec)
    cert = ca.issue(cluster.issuer, ca.signing_request(key), subject, now=now(), lifetime=lifetime)
    return Identity(node_id, Role.MANAGER, cluster.id, key.decode(), cert, cluster.root_ca.cert)
