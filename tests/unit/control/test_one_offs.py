"""Where a one-off runs, and what its record does to names, addresses and volumes."""

import pytest
from msgspec.structs import replace
from swarmlet.control import forwarding, one_offs, planned_work, reboots
from swarmlet.control.volumes import notes
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.model.objects import ContainerReport, NodeState
from swarmlet.model.one_offs import Detachment, OneOffRequest
from swarmlet.model.specs import Availability, Placement
from swarmlet.state import volumes
from swarmlet.state.commands import (
    AttachContainer,
    DeleteService,
    DetachContainers,
    ReportContainers,
)

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_network, a_service

IDENT = "o" * 25
COPIED = {"volumes_policy": "move", "volumes_copies": "2"}


@pytest.fixture
def world():
    return VolumeWorld()


def nodes_for(world, service="db", slot="", holders=()):
    found = world.found(service)
    task = one_offs.draft(world.store, found, IDENT, slot)
    return [node.id for node in one_offs.choose_nodes(world.store, found, task, slot, holders)]


def attach(world, node_id, service="db"):
    task = replace(one_offs.draft(world.store, world.found(service), IDENT, ""), node_id=node_id)
    return AttachContainer(
        container=one_offs.record_of(world.store, task, f"a.run.{IDENT}", OneOffRequest())
    )


def database(world, **settings):
    world.service(with_volumes("db", "data", **settings))
    world.rest()
    return world.running("db")[0].node_id


def scale_to_zero(world):
    service = world.found("db")
    world.update(replace(service, spec=service.spec.with_replicas(0)))
    world.rest()


def test_a_reboot_waits_for_a_one_off_without_volumes_unless_its_node_is_down(world):
    world.service(a_service("web"))
    world.rest()
    world.do(attach(world, "n2", "web"))

    def waiting(node_id):
        return reboots.outlook(world.store, world.store.node(node_id), world.now).waiting

    [line] = waiting("n2")
    assert f"the one-off a.run.{IDENT} keeps the node" in line
    assert waiting("n1") == []
    node = world.store.node("n2")
    world.nodes(replace(node, status=replace(node.status, state=NodeState.DOWN)))
    assert planned_work.one_off_lines(world.store, "n2") == []


def test_a_one_off_runs_on_the_node_of_its_volumes_even_if_the_service_has_no_task(world):
    home = database(world, **COPIED)
    scale_to_zero(world)
    assert nodes_for(world) == [home]
    other = min({"n1", "n2", "n3"} - {home})
    with pytest.raises(FailedPrecondition, match="the volumes of name-db are on node"):
        nodes_for(world, slot=other)
    [refusal] = world.do(attach(world, other))
    assert "has moved" in refusal.message


@pytest.mark.parametrize("settings", [{"volumes_policy": "stay"}, {}], ids=["kept", "unmanaged"])
def test_a_one_off_does_not_start_empty_while_the_node_of_its_data_is_away(world, settings):
    home = database(world, **settings)
    world.node_state(home, NodeState.DOWN)
    with pytest.raises(FailedPrecondition, match="cannot start"):
        nodes_for(world)


def test_a_one_off_of_a_service_that_never_ran_goes_to_the_node_that_has_its_volume(world):
    world.service(with_volumes("db", "data", replicas=0))
    task = one_offs.draft(world.store, world.found("db"), IDENT, "")
    assert one_offs.volumes_to_search(world.store, world.found("db"), task, "") == ["data"]
    assert nodes_for(world) == ["n1", "n2", "n3"]
    assert nodes_for(world, holders={"n2"}) == ["n2"]
    with pytest.raises(FailedPrecondition, match="several nodes"):
        nodes_for(world, holders={"n2", "n3"})
    assert nodes_for(world, slot="n3", holders={"n2", "n3"}) == ["n3"]


def test_a_one_off_obeys_constraints_and_drains_and_needs_a_slot_that_exists(world):
    world.service(a_service(replicas=0, placement=Placement(constraints=("node.id!=n1",))))
    world.availability("n2", Availability.DRAIN)
    assert nodes_for(world, "web") == ["n3"]
    with pytest.raises(NotFound, match="no slot 2"):
        nodes_for(world, "web", slot="2")


def test_no_copy_counts_as_complete_while_a_one_off_may_write(world):
    home = database(world, **COPIED)
    scale_to_zero(world)
    idle_since = world.group().idle_since
    assert idle_since
    world.ok(attach(world, home))
    assert not world.group().idle_since
    world.rest()
    assert not world.group().idle_since
    world.ok(DetachContainers(node_id=home, ids=(IDENT,)))
    world.rest()
    assert idle_since < world.group().idle_since < world.group().copies[0].snapshot


def test_a_drain_moves_the_volumes_only_after_the_one_off(world):
    home = database(world, volumes_policy="move")
    world.ok(attach(world, home))
    world.availability(home, Availability.DRAIN)
    world.rest()
    assert (world.group().primary, world.running("db")[0].node_id) == (home, home)
    world.ok(DetachContainers(node_id=home, ids=(IDENT,)))
    world.rest()
    assert world.group().primary != home


def test_a_drain_says_that_it_waits_for_the_one_off_and_not_for_a_node(world):
    home = database(world, volumes_policy="move")
    world.ok(attach(world, home))
    world.availability(home, Availability.DRAIN)
    world.rest()
    [wait] = notes.drain_waits(world.store, home)
    assert ("one-off" in wait.message, wait.lacks_target) == (True, False)


def test_a_one_off_takes_no_clients_of_its_service_and_is_removed_with_the_service(world):
    network = a_network()
    world.networks(network)
    world.service(a_service(networks=(network.id,)))
    world.ok(attach(world, "n1", "web"))
    record = forwarding.find_record(world.store, IDENT)
    [attachment] = record.attachments
    assert (record.service_id, record.serving, record.hostname) == ("web", False, "")
    assert attachment.address
    assert not attachment.aliases
    assert forwarding.topics(world.store, record) == (forwarding.TOPOLOGY,)
    late = attach(world, "n2", "web")
    world.ok(DeleteService(id="web"))
    assert world.store.container(IDENT) is None
    [refusal] = world.do(late)
    assert "was removed" in refusal.message


@pytest.mark.parametrize("is_running", [True, False])
def test_a_detached_one_off_holds_its_node_and_its_volumes_only_until_it_ends(world, is_running):
    home = database(world, **COPIED)
    scale_to_zero(world)
    world.ok(attach(world, home))
    report = ContainerReport(IDENT, "c" * 64, f"a.run.{IDENT}", is_running)
    world.ok(ReportContainers(node_id=home, reports=(report,)))
    assert bool(planned_work.one_off_lines(world.store, home)) == is_running
    assert volumes.has_one_off(world.store, world.group()) == is_running


def test_only_the_oldest_ended_one_offs_that_nobody_named_or_detached_are_displaced(world):
    node_id = database(world)
    attended = Detachment(is_attended=True)
    kept = [Detachment(), Detachment("report", is_attended=True), attended]
    for number, detach in enumerate([*kept, *[attended] * one_offs.MOST_EXPENDABLE]):
        ident = str(number) * 25
        task = replace(one_offs.draft(world.store, world.found("db"), ident, ""), node_id=node_id)
        record = one_offs.record_of(world.store, task, f"run{number}", OneOffRequest(detach=detach))
        world.ok(AttachContainer(container=record))
        report = ContainerReport(ident, str(number) * 64, record.name, running=number == 2)
        world.ok(ReportContainers(node_id=node_id, reports=(report,)))
        world.pass_time(1)
    assert [each.name for each in one_offs.displaced(world.store, world.found("db"))] == ["run3"]
