"""Plain containers under random events, with daemon crashes and delayed commands.

After each node has reconciled its engine with the cluster's state, both agree, and no address is
used twice.
"""

from collections import Counter

import msgspec
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.agent.core.attachment_diff import diff_attachments, resolve_container_id
from swarmlet.control import forwarding
from swarmlet.engine.core.attachments import PlainContainer
from swarmlet.model.forwarding import Attachment, TaskRecord
from swarmlet.model.objects import AttachedContainer
from swarmlet.state import fsm
from swarmlet.state.commands import (
    AnyCommand,
    AttachContainer,
    DeleteNode,
    DetachContainers,
    PutNetwork,
    PutNode,
    ReportContainers,
    decode,
    encode,
)
from swarmlet.state.store import Store

from tests.examples import given_few
from tests.fakes.world import START, a_network, a_node, address_owners
from tests.property.test_addresses import check

NODES = ("n0", "n1")
#: Network ids by name.
NETWORKS = {"a": "id-a", "b": "id-b"}


class Cluster:
    """A replicated store and a model of each node's engine."""

    def __init__(self) -> None:
        self.store = Store()
        self.engines: dict[str, dict[str, PlainContainer]] = {node: {} for node in NODES}
        self.commands: list[AnyCommand] = []
        #: The cluster's id of each container, by the engine's id.
        self.truth: dict[str, str] = {}
        self._count = 0
        self.do(PutNetwork(network=a_network("a", subnet="10.9.0.0/29", attachable=True)))
        self.do(PutNetwork(network=a_network("b", subnet="10.9.1.0/28", attachable=True)))
        for node in NODES:
            self.do(PutNode(node=a_node(node), expect=0))

    def do(self, command: AnyCommand) -> bool:
        """Apply a command; returns whether it was accepted."""
        self.commands.append(command)
        (outcome,) = fsm.apply(self.store, decode(encode((command,), START)), self.store.index + 1)
        check(self.store)
        return outcome is None

    def records(self, node: str) -> dict[str, TaskRecord]:
        containers = self.store.containers_on_node(node)
        return {c.id: r for c in containers if (r := forwarding.container_record(self.store, c))}

    def fresh(self) -> str:
        self._count += 1
        return f"{self._count:025x}".ljust(64, "0")

    # --- what a node does -----------------------------------------------------------------------

    def create(self, node: str, networks: list[str], *, address: str, dies: int) -> None:
        """Attach and create a container; the daemon dies after ``dies`` steps."""
        ident = self.fresh()[:25]
        requested = tuple(Attachment(NETWORKS[n], address if n == "a" else "") for n in networks)
        wanted = AttachedContainer(id=ident, node_id=node, name=ident, attachments=requested)
        if dies == 0 or not self.do(AttachContainer(container=wanted)) or dies == 1:
            return
        self._put(
            node, PlainContainer(label=ident, container_id=self.fresh(), name=ident), networks[:1]
        )
        if dies > 2:
            *_, created = self.engines[node]
            for network in networks[1:]:
                self._put(node, self.engines[node][created], [network])

    def connect(self, node: str, plain: PlainContainer, network: str, *, dies: int) -> None:
        ident = resolve_container_id(self.records(node), plain.label, plain.container_id)
        wanted = AttachedContainer(
            id=ident,
            node_id=node,
            name=plain.name,
            container_id=plain.container_id,
            attachments=(Attachment(NETWORKS[network]),),
        )
        if network in plain.places or not self.do(AttachContainer(container=wanted)):
            return
        if dies > 1:
            self._put(node, plain, [network])

    def _put(self, node: str, plain: PlainContainer, networks: list[str]) -> None:
        """Connect a container in the engine at the addresses that the cluster assigned."""
        ident = resolve_container_id(self.records(node), plain.label, plain.container_id)
        container = self.store.container(ident)
        assert container is not None
        places = {a.network_id: a.address for a in container.attachments}
        given = {n: places[NETWORKS[n]] for n in networks}
        self.truth[plain.container_id] = ident
        self.engines[node][plain.container_id] = replace(plain, places=plain.places | given)

    def compare(self, node: str) -> bool:
        """Reconcile a node's engine as its agent does; returns whether nothing differed."""
        engine, right = self.engines[node], self.right(node)
        known = diff_attachments(self.records(node), engine.values(), NETWORKS, busy=())
        for intruder in known.intruders:
            plain = engine[intruder.container_id]
            places = {n: a for n, a in plain.places.items() if n != intruder.network}
            engine[plain.container_id] = replace(plain, places=places)
        self.do(DetachContainers(node_id=node, ids=known.gone))
        for ident, network_id in known.left:
            self.do(DetachContainers(node_id=node, ids=(ident,), network_id=network_id))
        self.do(ReportContainers(node_id=node, reports=known.news))
        assert right <= self.right(node)
        return not any(msgspec.structs.astuple(known))

    def right(self, node: str) -> set[tuple[str, str, str]]:
        """Return the attachments on which the cluster and the engine agree."""
        return {
            (plain.container_id, network, address)
            for plain in self.engines[node].values()
            for network, address in plain.places.items()
            if (known := self.store.container(self.truth.get(plain.container_id, ""))) is not None
            if known.node_id == node and (NETWORKS[network], address) in _addresses(known)
        }


def _addresses(of: AttachedContainer) -> set[tuple[str, str]]:
    return {(a.network_id, a.address) for a in of.attachments}


def happen(cluster: Cluster, what: str, node: str, number: int, network: str) -> None:
    """Apply one random event; ``number`` selects among the existing objects."""
    match what:
        case "create":
            both = ["a", "b"] if number % 2 else [network]
            requested = "10.9.0.4" if number == 7 else ""
            cluster.create(node, both, address=requested, dies=number % 4)
        case "late":  # an abandoned command is applied after all
            cluster.do(cluster.commands[number * 7 % len(cluster.commands)])
        case "compare":
            cluster.compare(node)
        case "node":
            gone = cluster.store.node(node)
            if gone is not None and number > 4:
                cluster.do(DeleteNode(id=node, expect=gone.version))
        case "intrude":
            name = cluster.fresh()
            intruder = PlainContainer(container_id=name, name="i", places={network: "10.9.0.3"})
            cluster.engines[node][name] = intruder
        case _:
            change(cluster, what, node, number, network)


def change(cluster: Cluster, what: str, node: str, number: int, network: str) -> None:
    """Apply an event to an existing container."""
    engine = cluster.engines[node]
    if not engine:
        return
    plain: PlainContainer = list(engine.values())[number % len(engine)]
    match what:
        case "connect":
            cluster.connect(node, plain, network, dies=number % 4)
        case "disconnect":
            places = {n: a for n, a in plain.places.items() if n != network}
            engine[plain.container_id] = replace(plain, places=places)
        case "remove":
            del engine[plain.container_id]
        case "commit":  # a container of its committed image inherits its labels
            cluster.compare(node)  # a commit takes longer than reporting the container's id
            name = cluster.fresh()
            engine[name] = replace(plain, container_id=name, name="copy", places={})
        case _:
            running = what == "start"
            engine[plain.container_id] = replace(plain, running=running, name=f"{what}{number}")


lives = st.lists(
    st.tuples(
        st.sampled_from(
            [
                *("create", "create", "create", "create", "connect", "connect", "disconnect"),
                *("remove", "start", "stop", "late", "compare", "node", "intrude", "commit"),
            ]
        ),
        st.sampled_from(NODES),
        st.integers(0, 7),
        st.sampled_from(list(NETWORKS)),
    ),
    min_size=5,
    max_size=40,
)


@given_few(lives)
def test_cluster_and_engines_agree_on_container_addresses_after_any_events(life):
    cluster = Cluster()
    for event in life:
        happen(cluster, *event)
    for node in NODES:
        cluster.compare(node)
        cluster.compare(node)  # a second pass records the expelled containers
        assert cluster.compare(node)
    used = Counter(
        (network, address)
        for engine in cluster.engines.values()
        for one in engine.values()
        for network, address in one.places.items()
    )
    assert max(used.values(), default=1) == 1
    held = {
        (name, address)
        for name, ident in NETWORKS.items()
        for address in address_owners(cluster.store, ident)
    }
    assert held == set(used)
