"""Where a deployer's tasks run and what they are connected to, while the cluster changes."""

import pytest
from msgspec.structs import replace
from swarmlet.control import forwarding
from swarmlet.control.access import confinement, verdict
from swarmlet.control.network_policies.records import policy_record
from swarmlet.control.placement.preferences import find_partner
from swarmlet.control.service_notes import service_notes
from swarmlet.control.volumes import grouping
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Author, ScalingStatus, Service, TaskState
from swarmlet.model.specs import Role, decode_spec
from swarmlet.model.volumes.requests import NodeVolume
from swarmlet.state import commands, formats
from swarmlet.state.access import grants_of

from tests.fakes.deployers import (
    SHOP,
    current_node,
    grant,
    replicas,
    shop_spec,
    shop_world,
    volume,
    withdraw_all,
)

DEPLOYER, ADMIN = Author(client="ci"), Author(user="root")
PORT = {"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}}


@pytest.fixture
def world():
    return shop_world()


def write(world, spec, author=DEPLOYER):
    """Store a service in the cluster's format, as the API does for this author."""
    store, is_deployer = world.store, author is DEPLOYER
    old = store.service("web")
    command = commands.PutService(
        service=Service(id="web", spec=verdict.confine(store, spec) if is_deployer else spec),
        expect=old.version if old else 0,
        author=author,
        grants_version=grants_of(store, "shop").version if is_deployer else None,
    )
    world.ok_in_format(store.format, command)


def on(*constraints):
    return {"Placement": {"Constraints": list(constraints)}}


def running(world):
    world.run()
    tasks = world.store.active_tasks("web")
    return {task.id: task.node_id for task in tasks if task.status.state is TaskState.RUNNING}


def nodes(world):
    return sorted(running(world).values())


def promote(world, node_id):
    world.nodes(current_node(node_id, Role.MANAGER))


def networks(world):
    return [world.store.network(a.network_id).spec.name for a in world.found().attachments]


# --- nodes ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", [replicas(1), {"Global": {}}])
def test_the_promotion_of_the_last_worker_stops_no_task(world, mode):
    write(world, shop_spec(Mode=mode))
    before = running(world)
    assert list(before.values()) == ["w1"]
    promote(world, "w1")
    assert before.items() <= running(world).items()


def test_tasks_leave_a_promoted_node_for_another_worker(world):
    write(world, shop_spec(Mode=replicas(2)))
    assert nodes(world) == ["w1", "w1"]
    world.nodes(current_node("w2"))
    promote(world, "w1")
    assert nodes(world) == ["w2", "w2"]


def test_a_task_stays_on_a_manager_while_no_worker_has_room(world):
    promote(world, "w1")
    write(world, shop_spec(template={"Resources": {"Reservations": {"MemoryBytes": 1 << 28}}}))
    before, small = running(world), current_node("w2")
    resources = replace(small.description.resources, memory_bytes=1 << 20)
    world.nodes(replace(small, description=replace(small.description, resources=resources)))
    assert running(world) == before != {}


@pytest.mark.parametrize(
    "fields", [{"template": on("node.id==w1")}, {"container": volume("shop_data")}]
)
def test_a_service_that_is_bound_to_a_promoted_node_stays_there(world, fields):
    write(world, shop_spec(**fields))
    before = running(world)
    world.nodes(current_node("w2"))
    promote(world, "w1")
    assert running(world) == before
    assert not confinement.needs_workers(world.store, world.found())
    assert "may be on a manager" in next(confinement.notes(world.store, world.found()))


def test_a_sleeping_service_may_wake_on_the_manager_that_has_its_data(world):
    write(world, shop_spec(container=volume("shop_data"), Mode=replicas(0)))
    assert confinement.needs_workers(world.store, world.found())
    asleep = replace(world.found(), scaling=ScalingStatus(data_nodes=("m1",)))
    assert not confinement.needs_workers(world.store, asleep)


def test_only_an_admin_can_pin_a_task_to_a_node_that_later_joins_as_a_manager(world):
    write(world, spec := shop_spec(template=on("node.id==m2")))
    promote(world, "m2")
    assert nodes(world) == []
    write(world, spec, ADMIN)
    assert nodes(world) == ["m2"]


def test_granting_managers_lets_tasks_run_there_without_a_new_deployment(world):
    write(world, shop_spec(Mode={"Global": {}}))
    assert nodes(world) == ["w1"]
    world.store.take_change()
    world.ok(grant(world.store, "--managers"))
    assert "m1" in world.store.take_change().nodes
    assert nodes(world) == ["m1", "w1"]


def test_the_managers_count_as_changed_when_the_only_worker_leaves_or_joins(world):
    write(world, shop_spec())
    world.store.take_change()
    world.ok(commands.DeleteNode(id="w1", expect=world.store.node("w1").version))
    assert "m1" in world.store.take_change().nodes
    world.nodes(current_node("w2"))
    assert "m1" in world.store.take_change().nodes


# --- networks -------------------------------------------------------------------------------------


@pytest.mark.parametrize("grants", ["--port 8080", "--port 8080 --open-host true"])
@pytest.mark.parametrize(
    "fields",
    [{}, PORT, {"labels": {"swarmlet.http.hosts": "a.localhost", "swarmlet.http.port": "80"}}],
)
def test_a_service_without_a_network_joins_the_implicit_network_of_its_stack(world, grants, fields):
    world.ok(grant(world.store, grants))
    write(world, shop_spec(**fields))
    assert networks(world) == ["shop_implicit"]
    assert world.store.network_by_name("shop_implicit").spec.labels == SHOP


@pytest.mark.parametrize(("stack", "expected"), [("blog", ["blog_implicit"]), ("", ["ingress"])])
def test_the_tasks_of_a_moved_service_leave_the_network_of_its_old_stack(world, stack, expected):
    world.ok(grant(world.store, "--port 8080"))
    write(world, shop_spec(**PORT))
    running(world)
    write(world, shop_spec(labels={STACK_LABEL: stack}, **PORT), ADMIN)
    (task,) = map(world.store.task, running(world))
    assert [world.store.network(a.network_id).spec.name for a in task.attachments] == expected
    assert ("web" in world.store.confined) == bool(stack)
    assert confinement.needs_workers(world.store, world.found()) == bool(stack)


def test_a_removed_service_keeps_its_closed_host_policy_until_its_tasks_have_ended(world):
    write(world, shop_spec())
    world.run()
    world.ok(commands.DeleteService(id="web"))
    assert policy_record(world.store, "web").policy.closes_host


# --- what 0.3.0 stored ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("label", "author", "granted", "node"),
    [
        ("shop_prod", DEPLOYER, "", ""),
        ("shop", DEPLOYER, "", "w1"),
        ("shop_prod", ADMIN, "", "w1"),
        ("shop_prod", DEPLOYER, "--volume shop_prod_data", "w1"),
    ],
)
def test_a_deployer_cannot_adopt_a_volume_with_the_label_of_a_removed_stack(
    world, label, author, granted, node
):
    world.ok(grant(world.store, granted))
    spec = shop_spec(container=volume("shop_prod_data"), labels={"swarmlet.backup.to": "/b"})
    write(world, spec, author)
    world.run()
    listed = NodeVolume(name="shop_prod_data", labels={STACK_LABEL: label})
    assert grouping.locate(world.store, listed.name, {"w1": [listed]}).primary == node


@pytest.fixture
def older(world):
    world.store.format = formats.V0_3
    return world


def constraints(spec):
    return spec.task_template.effective_placement.constraints


def test_an_upgrade_removes_the_implicit_constraint_from_the_spec_and_its_history(older):
    write(older, first := shop_spec(template=on("node.id!=w9")))
    write(older, second := shop_spec(template=on("node.id!=w8")))
    assert constraints(older.found().spec) == ("node.id!=w8", "node.role==worker")
    older.ok_in_format(formats.V0_4)
    assert older.found().spec == second
    assert decode_spec(older.store.history("web")[-1].before) == first
    assert decode_spec(older.store.deployments["shop"][-1].changes["shop_web"].before) == first
    assert policy_record(older.store, "web").policy.closes_host
    assert confinement.needs_workers(older.store, older.found())


def test_an_upgrade_removes_the_implicit_constraint_from_removed_services_too(older):
    write(older, spec := shop_spec(template=on("node.id!=w9")))
    older.ok_in_format(formats.V0_3, commands.DeleteService(id="web", author=DEPLOYER))
    older.ok_in_format(formats.V0_4)
    changes = [entry.changes["shop_web"] for entry in older.store.deployments["shop"]]
    stored = [decode_spec(data) for change in changes for data in (change.before, change.after)]
    assert list(filter(None, stored))[-1] == spec


def test_tasks_of_an_older_release_survive_the_upgrade_and_a_promotion_of_their_node(
    older, monkeypatch
):
    write(older, shop_spec())
    monkeypatch.setattr(
        older, "do", lambda *listed: [older.ok_in_format(formats.V0_3, *listed)] * len(listed)
    )
    before = running(older)
    monkeypatch.undo()
    older.ok_in_format(formats.V0_4)
    promote(older, "w1")
    assert running(older) == before != {}


@pytest.mark.parametrize(
    ("author", "written"),
    [
        (DEPLOYER, ("node.role == worker",)),
        (DEPLOYER, ("node.role==worker", "node.id!=w9")),
        (ADMIN, ("node.role==worker",)),
    ],
)
def test_a_constraint_that_a_user_wrote_stays(older, author, written):
    write(older, shop_spec(template=on(*written)), author)
    write(older, shop_spec(template=on(*written), Mode=replicas(2)))
    older.ok_in_format(formats.V0_4)
    assert constraints(older.found().spec) == written


def test_a_service_that_an_admin_wrote_last_may_use_managers_after_the_upgrade(older):
    write(older, shop_spec())
    write(older, shop_spec(), ADMIN)
    older.ok_in_format(formats.V0_4)
    assert not confinement.needs_workers(older.store, older.found())


def test_an_older_service_leaves_the_ingress_network_when_its_tasks_are_replaced(older):
    write(older, shop_spec())
    older.ok_in_format(formats.V0_4)
    write(older, replace(older.found().spec, mode=shop_spec(Mode=replicas(2)).mode))
    assert networks(older) == ["ingress"]
    assert "shares the network ingress" in list(confinement.notes(older.store, older.found()))[-1]
    write(older, shop_spec(template={"ForceUpdate": 1}))
    assert networks(older) == ["shop_implicit"]


# --- short names ----------------------------------------------------------------------------------

SHARED = {"Networks": [{"Target": name, "Aliases": ["web"]} for name in ("proxy", "shop_net")]}
ANTI_AFFINITY = "swarmlet.placement.anti-affinity"


def aliases(world):
    """The aliases in each network, on which the records of the service and its task agree."""
    records = (forwarding.find_record(world.store, ident) for ident in ("web", *running(world)))
    service, task = ({a.network_id: a.aliases for a in record.attachments} for record in records)
    assert service == task
    return list(service.values())


def test_a_short_name_in_a_shared_network_follows_its_grant_and_stays_in_the_spec(world):
    world.ok(grant(world.store, "--network proxy"))
    write(world, spec := shop_spec(template=SHARED))
    tasks = running(world)
    assert (world.store.service("web").spec, aliases(world)) == (spec, [(), ("web",)])
    assert "--alias web" in str(service_notes(world.store, world.store.service("web")))
    world.ok(grant(world.store, "--alias web"))
    assert (running(world), aliases(world)) == (tasks, [("web",), ("web",)])
    assert "--alias" not in str(service_notes(world.store, world.store.service("web")))
    world.ok(withdraw_all(world.store))
    assert (running(world), aliases(world)) == (tasks, [(), ("web",)])


def test_an_alias_in_a_shared_network_works_until_a_deployer_writes_the_service(world):
    write(world, spec := shop_spec(template=SHARED), ADMIN)
    assert aliases(world) == [("web",), ("web",)]
    for author in (DEPLOYER, ADMIN):
        write(world, spec, author)
        assert aliases(world) == [(), ("web",)]


@pytest.mark.parametrize(("author", "first"), [(DEPLOYER, "shop_net"), (ADMIN, "proxy")])
def test_a_deployers_task_looks_a_name_up_in_its_own_stack_first(world, author, first):
    write(world, shop_spec(template=SHARED), author)
    (task,) = running(world)
    attachment, _ = forwarding.find_record(world.store, task).attachments
    assert world.store.network(attachment.network_id).spec.name == first


def test_the_tasks_of_a_removed_service_get_no_short_name_while_they_stop(world):
    write(world, shop_spec(template=SHARED))
    (task,) = running(world)
    world.ok(commands.DeleteService(id="web"))
    assert not any(a.aliases for a in forwarding.find_record(world.store, task).attachments)


def test_a_deployers_affinity_never_resolves_to_a_service_outside_the_stack(world):
    write(world, spec := shop_spec(labels={ANTI_AFFINITY: "db"}))
    for name in ("db", "monitor"):
        world.service(Service(id=name, spec=replace(shop_spec(name), labels={})))
    web = world.store.service("web")
    assert (web.spec, find_partner(world.store, web, "db")) == (spec, None)
    assert not verdict.judge_stored(world.store, web)
    write(world, shop_spec(labels={ANTI_AFFINITY: "db,monitor"}), ADMIN)
    web = world.store.service("web")
    assert find_partner(world.store, web, "db") is None
    assert find_partner(world.store, web, "monitor").id == "monitor"
    assert len(verdict.judge_stored(world.store, web)) == 1
    world.service(Service(id="own", spec=shop_spec("shop_db")))
    assert find_partner(world.store, web, "db").id == "own"


def test_an_affinity_of_the_previous_spec_does_not_resolve_outside_the_stack(world):
    for labels in ({ANTI_AFFINITY: "db"}, {}):
        write(world, shop_spec(labels=labels))
    world.service(Service(id="db", spec=replace(shop_spec("db"), labels={})))
    assert find_partner(world.store, world.store.service("web"), "db") is None
