"""Under random commands, no address or port has two owners, and none leaks."""

import ipaddress
from collections import Counter

from hypothesis import given
from hypothesis import strategies as st
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import AttachContainer, DeleteNode, decode, encode
from swarmlet.state.ipam import REST, AddressPool
from swarmlet.state.store import Store, ingress_ports

from tests.examples import given_shared
from tests.fakes.world import START, address_owners
from tests.property.commands import logs, resolved


def held(store: Store) -> list[tuple[str, str, str]]:
    """List (network, address, owner) from the objects themselves, not from the pools."""
    living = {t.id: t.attachments for t in store.tasks() if not t.status.state.ended}
    lasting = {s.id: s.attachments for s in store.services()}
    plain = {c.id: c.attachments for c in store.attached_containers()}
    return [
        (attachment.network_id, attachment.address, owner)
        for owner, attachments in [*living.items(), *lasting.items(), *plain.items()]
        for attachment in attachments
        if attachment.address
    ]


def holdings(store: Store) -> Counter[tuple[str, str]]:
    """Count the living owners of each address."""
    return Counter((network_id, address) for network_id, address, _ in held(store))


def check(store: Store) -> None:
    """Assert the invariants of addresses, ports and node numbers."""
    assert max(holdings(store).values(), default=1) == 1
    for network in store.networks():
        account = address_owners(store, network.id)
        assert account == {a: owner for n, a, owner in held(store) if n == network.id}
        pool, subnet = map(ipaddress.IPv4Network, (network.pool, network.subnet))
        for address, owner in account.items():
            # A container may have requested an address outside the pool.
            given = pool if store.container(owner) is None else subnet
            assert ipaddress.IPv4Address(address) in given
            assert ipaddress.IPv4Address(address) not in {subnet[0], subnet[-1]}
            assert address != network.gateway
    for container in store.attached_containers():
        assert store.node(container.node_id) is not None
        assert all(a.address and store.network(a.network_id) for a in container.attachments)
    ports = Counter(key for service in store.services() for key in ingress_ports(service.ports))
    assert max(ports.values(), default=1) == 1
    numbers = Counter(node.number for node in store.nodes() if node.number)
    assert max(numbers.values(), default=1) == 1


@given_shared(logs)
def test_an_address_has_one_owner_and_no_address_leaks(log):
    """This also holds after a restore from a snapshot at any point."""
    store = Store()
    for at, entry in log:
        for command in entry:
            data = encode((resolved(store, command),), at)
            fsm.apply(store, decode(data), store.index + 1)
            check(store)
        store = snapshot.restore_store(snapshot.snapshot_store(store)())
        check(store)


@given_shared(logs)
def test_a_released_address_is_not_reused_at_once(log):
    """The pause is measured in log time, which does not go back in this test."""
    store = Store()
    ended: dict[tuple[str, str], int] = {}
    for at, entry in sorted(log, key=lambda item: item[0]):
        for command in entry:
            before = holdings(store)
            networks = {network.id for network in store.networks()}
            fsm.apply(store, decode(encode((resolved(store, command),), at)), store.index + 1)
            after = holdings(store)
            requested = isinstance(command, AttachContainer) and {
                (a.network_id, a.address) for a in command.container.attachments
            }
            for key in after.keys() - before.keys() - (requested or set()):
                assert at - ended.get(key, at - REST) >= REST
            for gone in networks - {network.id for network in store.networks()}:
                ended = {key: since for key, since in ended.items() if key[0] != gone}
            ended |= dict.fromkeys(before.keys() - after.keys(), at)


@given_shared(logs)
def test_removing_all_services_tasks_and_nodes_releases_all_addresses(log):
    """Plain containers are removed with their nodes."""
    store = Store()
    for at, entry in log:
        for command in entry:
            fsm.apply(store, decode(encode((resolved(store, command),), at)), store.index + 1)
    for service in list(store.services()):
        store.delete_service(service.id)
    for task in list(store.tasks()):
        store.delete_task(task.id)
    for node in list(store.nodes()):
        gone = DeleteNode(id=node.id, expect=node.version)
        fsm.apply(store, decode(encode((gone,), START)), store.index + 1)
    assert store.attached_containers() == []
    for network in store.networks():
        assert address_owners(store, network.id) == {}
        assert not list(store.services_in(network.id))


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["take", "hold", "release"]), st.integers(1, 9), st.integers(0, 25)
        ),
        min_size=10,
    )
)
def test_a_pool_counts_its_free_addresses_whatever_the_clock_does(steps):
    pool = AddressPool("10.0.0.0/28", "10.0.0.0/29", ("10.0.0.1",))
    for action, host, second in steps:
        now = Instant(second * SECOND)
        if action == "take":
            pool.allocate("owner", now)
        elif action == "hold":
            pool.reserve("owner", f"10.0.0.{host}")
        else:
            pool.release("owner", f"10.0.0.{host}", now)
        resting = {offset for offset, at in pool.snapshot("").resting if at <= now < at + REST}
        unowned = {offset for offset in range(2, 8) if not pool.owner(f"10.0.0.{offset}")}
        assert pool.free(now) == len(unowned - resting)
