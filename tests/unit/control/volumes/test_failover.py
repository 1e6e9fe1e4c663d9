"""Where copies go so that they can take over, and who is told that they cannot."""

import pytest
from msgspec.structs import replace
from swarmlet.control.health import unmet_requirements
from swarmlet.control.volumes import failover, lost_failovers, notes
from swarmlet.model.access.roles import LOCAL_ADMIN, Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, Plugin
from swarmlet.model.runtimes import RUNTIME
from swarmlet.model.specs import Availability, Driver, Role
from swarmlet.model.volumes.anchors import anchor_of
from swarmlet.state.commands import PutService
from swarmlet.state.previews import Preview

from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_network, a_node, a_service, result_of
from tests.unit.control.volumes import test_databases as database
from tests.unit.control.volumes.cluster import deployed, exclude_node, wait

COPIES = {"volumes_copies": "2"}


def holders(world):
    return [copy.node_id for copy in world.group().copies]


def warnings(world, *services, caller=LOCAL_ADMIN):
    after = Preview(world.store)
    after.write_services({service.spec.name: service.spec for service in services})
    return " ".join(lost_failovers.warnings(world.store, after, caller, world.now))


def with_template(service, **fields):
    template = replace(service.spec.task_template, **fields)
    return replace(service, spec=replace(service.spec, task_template=template))


@pytest.fixture
def pair():
    """A service with its data on n1, and its copy on n2, which is the only other active node."""
    world = deployed(**COPIES)
    world.availability("n3", Availability.DRAIN)
    assert holders(world) == ["n2"]
    return world


def test_a_copy_leaves_an_excluded_node_at_once_but_waits_for_a_drained_one():
    world = deployed(**COPIES)
    world.availability("n2", Availability.DRAIN)
    wait(world, 1)
    assert holders(world) == ["n2"]
    world.availability("n2", Availability.ACTIVE)
    exclude_node(world, "n2")
    wait(world, 1)
    assert holders(world) == ["n3"]


def test_a_databases_copy_leaves_the_only_manager_once_its_successor_has_all_commits():
    world = database.deployed(managers=["n2"])
    world.availability("n3", Availability.PAUSE)
    database.report(world)
    database.complete(world)
    assert "takes over only by your command" in " ".join(
        notes.group_lines(world.store, world.group())
    )
    world.availability("n3", Availability.ACTIVE)
    wait(world, 1)
    assert holders(world) == ["n2", "n3"]
    terms = [copy.term for copy in world.group().copies]
    database.report(world, required=terms, complete=terms)
    assert holders(world) == ["n3"]
    assert failover.forecast(world.store, world.group(), world.now).choice.node_id == "n3"


def test_a_demotion_ends_the_forecast_before_the_databases_node_has_reported():
    world = database.protected()
    after = Preview(world.store)
    after.change_node(a_node("n3", role=Role.WORKER))
    (text,) = lost_failovers.warnings(world.store, after, LOCAL_ADMIN, world.now)
    assert "the managers would lose their majority with host-n1" in text


def test_a_change_warns_although_the_copy_is_only_catching_up():
    world = database.deployed()
    database.report(world)
    assert not failover.forecast(world.store, world.group(), world.now).choice
    assert not warnings(world, world.found())
    assert "no service asks for copies" in warnings(world, with_volumes("web", "data"))


def test_a_service_that_gives_up_the_volume_gets_no_warning(pair):
    assert not warnings(pair, with_volumes("web", "other"))


def test_a_new_folder_of_the_node_ends_the_failover(pair):
    anchored = with_volumes("web", "data", anchor_of("/srv").key, **COPIES)
    assert "it lacks the node's folder" in warnings(pair, anchored)


def test_a_runtime_a_log_driver_and_an_encrypted_network_are_named(pair):
    service = pair.found()
    container = replace(service.spec.task_template.container, labels={RUNTIME.name: "runsc"})
    assert "lacks the runtime runsc" in warnings(
        pair, with_template(service, container_spec=container)
    )
    node = pair.store.node("n2")
    plugins = (Plugin(type="Log", name="json-file"),)
    pair.nodes(replace(node, description=replace(node.description, plugins=plugins)))
    logging = with_template(service, log_driver=Driver(name="loki"))
    assert "lacks a volume or log driver" in warnings(pair, logging)
    network = a_network()
    pair.networks(replace(network, spec=replace(network.spec, options={"encrypted": ""})))
    networks = a_service(networks=(network.id,)).spec.task_template.networks
    assert "cannot encrypt" in warnings(pair, with_template(service, networks=networks))


def test_a_deployer_is_not_told_that_its_tasks_take_the_room_of_another_stacks_copy(pair):
    pair.service(with_template(pair.found(), resources=a_service(cpus=4).spec.template.resources))
    pair.availability("n1", Availability.PAUSE)
    blog = a_service("blog", replicas=1, labels={STACK_LABEL: "blog"})
    pair.service(blog)
    pair.rest()
    pair.availability("n1", Availability.ACTIVE)
    pair.rest()
    larger = a_service("blog", replicas=1, labels={STACK_LABEL: "blog"}, cpus=6)
    assert "no other node has room" in warnings(pair, larger)
    deployer = Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("blog",))
    assert not warnings(pair, larger, caller=deployer)


def test_a_task_that_only_a_manager_could_take_names_the_grant_and_no_constraint():
    world = deployed()
    world.nodes(a_node("n1", role=Role.MANAGER))
    for worker in ("n2", "n3"):
        world.node_state(worker, NodeState.DOWN)
    service = a_service("app", replicas=1, labels={STACK_LABEL: "shop"})
    world.ok(PutService(service=service, expect=0, grants_version=0))
    world.rest()
    (task,) = world.wanted("app")
    assert "a deployer's tasks need the grant --managers on 1 node" in task.status.err
    (line,) = result_of(unmet_requirements(world.store, task))
    assert line.endswith("(host-n1); to allow it: swarmlet grant add shop --managers")
