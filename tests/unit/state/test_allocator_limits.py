"""Ports, subnets and node numbers at their limits, and what a refusal says."""

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import Attachment
from swarmlet.model.networks import NODE_POOL, Ipam, IpamConfig
from swarmlet.model.objects import AttachedContainer, TaskState
from swarmlet.model.specs import PortConfig
from swarmlet.state import allocator, attachments, formats, ingress, snapshot
from swarmlet.state.allocator import FIRST_PORT
from swarmlet.state.commands import (
    AttachContainer,
    DeleteNetwork,
    DeleteService,
    PutCluster,
    PutNetwork,
)

from tests.fakes.routes import route_labels, routed
from tests.fakes.world import a_network, a_node, a_service, address_owners
from tests.unit.state.checked import CheckedWorld, with_spec


def new_world(level=formats.NEWEST, **cluster):
    world = CheckedWorld(level)
    world.history_limit(1)
    world.ok(PutCluster(cluster=replace(world.store.cluster, **cluster), expect=1))
    world.nodes(replace(a_node("n1"), manager_addr="10.0.0.1:4000"))
    world.networks(a_network("ingress"))
    return world


def port(published=0, *, target=80, **fields):
    return PortConfig(target_port=target, published_port=published, **fields)


def published(world, *ports, service_id="web"):
    world.service(a_service(service_id, ports=ports))
    return [port.published_port for port in world.found(service_id).ports]


def attach(ident, address="", network="net", node_id="n1"):
    places = (Attachment(f"id-{network}", address),)
    return AttachContainer(
        container=AttachedContainer(id=ident, name=ident, node_id=node_id, attachments=places)
    )


def test_a_new_node_gets_no_number_once_all_node_numbers_are_used(monkeypatch):
    monkeypatch.setattr(allocator, "LAST_NUMBER", 2)
    world = new_world()
    world.nodes(a_node("n2"), a_node("n3"))
    assert [node.number for node in world.store.nodes()] == [1, 2, 0]


# --- ports ----------------------------------------------------------------------------------------


def test_a_dynamic_port_is_the_lowest_that_is_free_in_its_protocol(monkeypatch):
    monkeypatch.setattr(allocator, "LAST_PORT", FIRST_PORT + 2)
    world = new_world()
    published(world, port(FIRST_PORT), service_id="other")
    ports = port(), port(FIRST_PORT + 1, target=81), port(protocol="udp"), port(publish_mode="host")
    assert published(world, *ports) == [FIRST_PORT + 2, FIRST_PORT + 1, FIRST_PORT, 0]
    assert "no free port" in world.refusal(world.put(a_service("third", ports=(port(),))))


@pytest.mark.parametrize(
    ("before", "after", "offsets"),
    [
        ([port(target=1), port()], [port(protocol="tcp")], [1]),
        ([port(target=1, protocol="udp"), port(protocol="udp")], [port(protocol="udp")], [1]),
        ([port()], [port(), port(target=81)], [0, 1]),
        ([port()], [port(), port()], [0, 1]),
        ([port()], [port(), port(FIRST_PORT, target=81)], [1, 0]),
        ([port(FIRST_PORT + 9)], [port()], [0]),
        ([port(), port(publish_mode="host")], [port()], [0]),
    ],
)
def test_an_update_keeps_a_dynamic_port_unless_the_spec_publishes_that_number_itself(
    before, after, offsets
):
    world = new_world()
    published(world, *before)
    assert published(world, *after) == [FIRST_PORT + offset for offset in offsets]


@pytest.mark.parametrize(("number", "protocol"), [(4000, "tcp"), (5000, "udp")])
def test_the_ports_that_this_cluster_uses_can_be_published_only_in_host_mode(number, protocol):
    world = new_world(data_port=5000)
    world.nodes(replace(a_node("n2"), manager_addr="no port"))
    service = a_service(ports=(port(number, protocol=protocol),))
    assert "publish another" in world.refusal(world.put(service))
    assert published(world, port(number, protocol=protocol, publish_mode="host")) == [number]


def test_a_dynamic_udp_port_avoids_the_fixed_ports_of_the_same_service():
    ports = port(protocol="udp"), port(FIRST_PORT, target=81, protocol="udp")
    assert published(new_world(), *ports) == [FIRST_PORT + 1, FIRST_PORT]


def test_a_service_that_leaves_its_own_network_does_not_join_the_ingress_network():
    world = new_world(formats.V0_2)
    world.networks(a_network())
    world.service(a_service(networks=("net",), labels=route_labels("no name")))
    world.level = formats.V0_3
    world.service(a_service(labels=route_labels("no name")))
    assert world.found().attachments == ()


def test_a_service_may_change_the_mode_of_its_own_port():
    world = new_world()
    for mode in ("host", "ingress", "ingress", "host"):
        assert published(world, port(81), port(8080, publish_mode=mode)) == [81, 8080]
    rival = a_service("rival", ports=(port(8080),))
    assert world.refusal(world.put(rival)).endswith("as a host-published port")
    rival = a_service("rival", ports=(port(81),))
    assert world.refusal(world.put(rival)).endswith("as an ingress port")


# --- networks -------------------------------------------------------------------------------------


def test_subnets_come_from_the_clusters_own_pools_until_none_is_left():
    world = new_world(address_pools=("172.20.0.0/27",), subnet_size=28)
    world.networks(a_network("a"))
    assert world.store.network("id-a").subnet == "172.20.0.16/28"
    assert "no free /28" in world.refusal(PutNetwork(network=a_network("b")))


@pytest.mark.parametrize(
    ("network", "reason"),
    [
        (with_spec(a_network("a"), name="b"), "name b already exists"),
        (a_network("A"), "name a already exists"),
        (with_spec(a_network("b"), ingress=True), "(id-ingress) is already present"),
        (a_network("b", subnet="10.9.0.0/16"), "10.9.0.0/24 of network a"),
        (a_network("b", subnet=NODE_POOL), "of the nodes' own"),
    ],
)
def test_a_network_that_collides_with_another_is_refused(network, reason):
    world = new_world()
    world.networks(a_network("a", subnet="10.9.0.0/24"))
    assert reason in world.refusal(PutNetwork(network=network))


def test_a_configured_gateway_address_is_never_allocated():
    world = new_world()
    ipam = Ipam(config=(IpamConfig(subnet="10.9.0.0/30", gateway="10.9.0.2"),))
    world.networks(with_spec(a_network(), ipam=ipam))
    world.service(a_service(networks=("net", "host")))
    assert world.found().attachments == (Attachment("id-net", "10.9.0.1"),)
    world.service(a_service(networks=("net",), image="app:2"))
    world.service(a_service("rr", networks=("net",), endpoint="dnsrr"))
    assert "no free address" in world.refusal(world.put(a_service("vip", networks=("net",))))


def test_the_refused_removal_of_a_network_names_the_first_of_its_users():
    world, removal = new_world(), DeleteNetwork(id="id-net")
    world.networks(a_network(attachable=True))
    for name in "yx":
        world.service(a_service(name, networks=("net",)))
        world.start(f"task-{name}", "n1", name, slot=1)
        world.ok(attach(f"box-{name}"))
    assert world.refusal(removal).endswith("in use by service name-x and 1 more")
    world.ok(DeleteService(id="x"))
    assert world.refusal(removal).endswith("in use by service name-y")
    world.ok(DeleteService(id="y"))
    assert world.refusal(removal).endswith("task name-x.1.task-x and 1 more")
    for name in "yx":
        world.store.delete_task(f"task-{name}")
    assert world.refusal(removal).endswith("container box-x on node host-n1 and 1 more")


def test_a_task_of_a_removed_network_stays_pending():
    world = new_world()
    world.networks(a_network())
    world.service(a_service(networks=("net",)))
    world.create("t1", slot=1)
    world.service(a_service())
    world.ok(DeleteNetwork(id="id-net"))
    assert world.place("t1", "n1").status.err == "network id-net is gone"


@pytest.mark.parametrize(
    ("service", "needs"),
    [
        (a_service(ports=(port(),)), "published ports"),
        (routed("web", "shop.test"), "routes"),
        (a_service(labels={"swarmlet.policy.from": "none"}), "policies"),
    ],
)
def test_the_error_for_a_missing_ingress_network_says_which_feature_needs_it(service, needs):
    world = CheckedWorld()
    assert f"which {needs} need" in world.refusal(world.put(service))


@pytest.mark.parametrize(("level", "stays"), [(formats.V0_2, False), (formats.V0_3, True)])
def test_a_service_whose_route_was_never_in_effect_keeps_its_ingress_network(level, stays):
    world = new_world(formats.V0_2)
    world.service(routed("owner", "shop.test"))
    world.service(a_service(ports=(port(),), labels=route_labels("shop.test")))
    world.level = level
    world.service(routed("owner", "shop.test"))
    world.service(routed("web", "shop.test"))
    assert bool(world.found().attachments) is stays


def test_ingress_capacity_includes_further_networks_until_the_address_pools_are_used_up():
    world = new_world(address_pools=("172.20.0.0/28",), subnet_size=29)
    world.service(a_service(ports=(port(),)))
    assert ingress.free_capacity(world.store, "id-ingress", world.now) > 1000
    for slot in range(1, 10):
        assert ingress.free_capacity(world.store, "id-ingress", world.now) >= 10 - slot
        world.start(f"t{slot}", "n1", slot=slot)
    assert [net.spec.name for net in world.store.ingress_networks()] == ["ingress", "ingress-2"]
    assert ingress.free_capacity(world.store, "id-ingress", world.now) == 0
    world.create("last", slot=10)
    assert "no free address" in world.place("last", "n1").status.err
    world.report("t9", TaskState.FAILED)  # its address rests
    assert "no free address" in world.place("last", "n1").status.err


@pytest.mark.parametrize(("level", "has_advice"), [(formats.FIRST, False), (formats.V0_2, True)])
def test_the_stored_error_for_a_full_network_depends_on_the_log_format(level, has_advice):
    world = new_world(level)
    world.networks(a_network(subnet="10.9.0.0/30"))
    world.service(a_service(networks=("net",)))
    world.create("t1", slot=1)
    assert ("--network-add" in world.place("t1", "n1").status.err) is has_advice


def test_the_ingress_network_cannot_be_attached_explicitly_or_removed_while_in_use():
    world = new_world()
    assert "cannot be explicitly" in world.refusal(world.put(a_service(networks=("ingress",))))
    published(world, port())
    assert "name-web depends on it" in world.refusal(DeleteNetwork(id="id-ingress"))


# --- containers -----------------------------------------------------------------------------------


def test_the_error_for_an_address_in_use_names_its_owner():
    world = new_world()
    world.networks(a_network(subnet="10.9.0.0/24", attachable=True))
    world.service(a_service(networks=("net",)))
    world.start("t1", "n1", slot=1)
    world.ok(attach("box"))
    owners = "service name-web", "task name-web.1.t1", "container box on node host-n1"
    for host, owner in enumerate(owners, 2):
        assert world.refusal(attach("new", f"10.9.0.{host}")).endswith(owner)


def test_the_error_for_a_network_that_services_have_filled_names_no_node():
    world = new_world()
    world.networks(a_network(subnet="10.9.0.0/30", attachable=True))
    world.service(a_service(networks=("net",)))
    assert world.refusal(attach("box")) == "network net has no free address in 10.9.0.0/30"


def test_no_container_joins_an_ingress_network_even_if_that_is_attachable():
    world = CheckedWorld()
    world.nodes(a_node("n1"))
    world.networks(a_network("ingress", attachable=True))
    assert "not manually attachable" in world.refusal(attach("box", network="ingress"))


def test_attaching_a_container_again_does_not_count_against_the_limits(monkeypatch):
    monkeypatch.setattr(attachments, "MAX_CONTAINERS", 1)
    world = new_world()
    world.networks(a_network(subnet="10.9.0.0/30", attachable=True))
    world.ok(attach("box"), attach("box"), attach("box", "10.9.0.2"))
    assert address_owners(world.store, "id-net") == {"10.9.0.2": "box"}


@pytest.mark.parametrize(("level", "address"), [(formats.V0_3, ""), (formats.V0_4, "10.9.0.4")])
def test_the_last_free_address_is_allocated_though_the_clock_stepped_back(level, address):
    """Format 7 must keep its wrong result: managers of 0.3.0 apply the same entries."""
    world = CheckedWorld()
    world.nodes(a_node("n1"))
    world.networks(a_network(subnet="10.9.0.0/29"))
    world.service(a_service(networks=("net",)))
    for slot in range(1, 5):
        world.start(f"t{slot}", "n1", slot=slot)
    world.report("t1", TaskState.FAILED)
    world.pass_time(2)
    world.report("t2", TaskState.FAILED)
    world.pass_time(-1)
    world.store.effective_format = level
    [network] = (n for n in world.store.networks() if n.spec.name == "net")
    world.store.at = world.now
    assert world.store.allocate_address(network.id, "new") == address


def crowded_ingress():
    """Networks of five addresses, and services that have filled several ingress networks."""
    world = new_world(subnet_size=29)
    world.networks(a_network("ingress-2"))
    for number in range(16):
        published(world, port(), service_id=f"s{number}")
    return world


def test_further_ingress_networks_get_free_names_and_keep_their_order_in_a_snapshot():
    world = crowded_ingress()
    restored = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    for store in (world.store, restored):
        names = [network.spec.name for network in store.ingress_networks()]
        assert names == ["ingress", "ingress-3", "ingress-4", "ingress-5"]


def test_a_service_and_its_tasks_stay_in_their_ingress_network_while_it_has_room():
    world = crowded_ingress()
    world.ok(DeleteService(id="s0"))
    world.now += 3600 * 10**9
    before = world.found("s15").attachments
    published(world, port(), service_id="s15")
    assert world.found("s15").attachments == before
    (attachment,) = world.start("task", "n1", "s15", slot=1).attachments
    assert attachment.network_id == before[0].network_id


def test_a_full_overlay_network_is_not_replaced_by_an_ingress_network():
    world = new_world()
    world.networks(a_network("tiny", subnet="10.9.0.0/30"))
    world.service(a_service(networks=("tiny",)))
    assert ingress.network_with_capacity(world.store, "id-tiny") == "id-tiny"


def test_an_ingress_network_that_cannot_grow_is_not_replaced_when_it_is_full():
    world = CheckedWorld()
    world.networks(a_network("ingress", subnet="10.9.0.0/30"))
    published(world, port())
    assert ingress.network_with_capacity(world.store, "id-ingress") == "id-ingress"


def test_the_allocation_check_refuses_a_taken_port_and_accepts_a_free_one():
    world = new_world()
    published(world, port(81))

    def check(number):
        new = a_service("other", ports=(port(number),))
        return allocator.allocation_refusal(world.store, new, None, world.now)

    assert (check(82), check(81) is None) == (None, False)


def test_a_service_leaves_the_ingress_network_only_when_its_tasks_are_replaced_anyway():
    world = new_world()
    world.service(routed("web", "shop.test"))
    world.service(a_service())
    assert world.found().attachments
    world.service(a_service(image="app:2"))
    assert not world.found().attachments


def test_a_node_without_a_description_does_not_prevent_further_ingress_networks():
    world = new_world()
    world.nodes(replace(a_node("new"), description=None))
    room = world.store.free_addresses("id-ingress", world.now)
    assert ingress.free_capacity(world.store, "id-ingress", world.now) > room


def test_a_new_service_takes_an_ingress_network_that_has_room():
    world = crowded_ingress()
    assert ingress.ingress_for_service(world.store, None, world.now).spec.name == "ingress-5"


def test_a_new_ingress_network_ignores_a_host_route_that_covers_one_of_two_address_pools():
    world = new_world(address_pools=("172.20.0.0/24", "192.168.0.0/24"), subnet_size=29)
    node = a_node("n2")
    world.nodes(replace(node, description=replace(node.description, subnets=("172.16.0.0/12",))))
    for number in range(6):
        published(world, port(), service_id=f"s{number}")
    assert world.store.ingress_networks()[1].subnet == "172.20.0.8/29"
