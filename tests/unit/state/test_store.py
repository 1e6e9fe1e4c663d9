"""The store's lookups and change sets follow every write, and snapshots have one order."""

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import Attachment
from swarmlet.model.objects import (
    AttachedContainer,
    ContainerReport,
    ContainerStatus,
    NodeState,
    StoredImage,
    TaskState,
    TaskStatus,
)
from swarmlet.model.schedules.labels import CRONJOB_ENABLE
from swarmlet.model.specs import ClusterSpec, PortConfig
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state import formats, snapshot
from swarmlet.state.commands import (
    AttachContainer,
    ChangeNodes,
    DeleteNetwork,
    DeleteNode,
    DeleteSecret,
    DeleteService,
    DeleteTasks,
    DetachContainers,
    NodeChange,
    PutCluster,
    PutImage,
    PutSecret,
    ReplaceVolumeGroups,
    ReportContainers,
    ReportTasks,
    TaskReport,
)
from swarmlet.state.store import ChangeSet, full_change_set, ingress_ports

from tests.fakes.routes import routed
from tests.fakes.world import a_config, a_network, a_node, a_secret, a_service, address_owners
from tests.unit.state.checked import CheckedWorld, with_spec


@pytest.fixture
def world():
    world = CheckedWorld()
    world.nodes(a_node("n2"), a_node("n1"))
    world.networks(*(a_network(name, attachable=True) for name in "ba"), a_network("ingress"))
    return world


def attach(ident, *networks):
    attachments = tuple(Attachment(f"id-{name}", "") for name in networks)
    return AttachContainer(
        container=AttachedContainer(id=ident, node_id="n1", attachments=attachments)
    )


def remove_node(world, node_id):
    world.ok(DeleteNode(id=node_id, expect=world.store.node(node_id).version))


def fill(world):
    """Write two objects of each kind, in descending order of their identifiers."""
    world.history_limit(1)
    for name in "yx":
        world.secrets(a_secret(name))
        world.configs(a_config(f"c{name}"))
        world.service(routed(name, f"{name}.test"))
        world.start(f"task-{name}", "n1", name, slot=1)
        world.ok(
            attach(f"box-{name}", "a"),
            PutImage(image=StoredImage(id=f"{name}@sha256:1", blobs={})),
            ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=(name, f"{name}2")),)),
        )


def test_a_snapshot_lists_objects_by_identifier_whatever_the_order_of_writes(world):
    fill(world)
    store = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    tables = store.nodes(), store.services(), store.tasks(), store.networks(), store.secrets.all()
    for table in (*tables, store.containers_on_node("n1"), store.images.ordered()):
        assert [stored.id for stored in table] == sorted(stored.id for stored in table)
    assert [group.id for group in store.volumes.ordered()] == list(store.routes) == ["x", "y"]
    assert [pool.network_id for pool in world.store.snapshot_pools()][:2] == ["id-a", "id-b"]


def test_the_full_change_set_lists_all_objects_except_tasks(world):
    fill(world)
    change = full_change_set(world.store)
    assert change.cluster
    assert (change.nodes, change.containers) == ({"n1", "n2"}, {"box-x", "box-y"})
    assert change.networks == {"id-a", "id-b", "id-ingress"}
    assert change.services == change.volumes == change.of(world.store.routes) == {"x", "y"}


@pytest.mark.parametrize(
    ("table", "write"),
    [
        ("cluster", lambda world: world.history_limit(2)),
        ("nodes", lambda world: remove_node(world, "n2")),
        ("networks", lambda world: world.ok(DeleteNetwork(id="id-b"))),
        ("containers", lambda world: world.ok(attach("box", "a"))),
        ("services", lambda world: world.service(a_service(replicas=0))),
        ("tasks", lambda world: world.create("t1", slot=1)),
    ],
)
def test_a_write_to_any_single_table_makes_the_change_set_non_empty(world, table, write):
    world.service(a_service())
    write(world)
    backlog = ChangeSet()
    backlog.merge(world.change)
    assert backlog
    assert getattr(backlog, table)


def test_lookups_follow_tasks_from_creation_to_deletion(world):
    ports = (PortConfig(target_port=80),)
    world.service(a_service(replicas=None, networks=("a", "b"), ports=ports))
    world.create("unbound")
    world.place("unbound", "n2")  # its slot is the node, so it changes slots
    assert not world.store.tasks_in_slot(("web", 0, ""))
    world.start("old", "n1", node_id="n1")
    world.report("old", TaskState.RUNNING, err="unhealthy")
    world.report("old", TaskState.RUNNING)
    world.start("new", "n1", node_id="n1")
    world.change_task("old", desired=TaskState.SHUTDOWN)
    world.report("old", TaskState.SHUTDOWN)
    assert list(world.store.steady_slots("web").values()) == [world.task("new")]
    world.service(a_service(networks=("b",)))
    world.ok(DeleteService(id="web"))
    for task_id in ("new", "old", "unbound"):
        assert world.store.removed_labels("web") == {}
        world.ok(DeleteTasks(ids=(task_id,)))
    assert world.store.removed_labels("web") is None


def test_a_task_is_found_only_by_the_id_of_its_current_container(world):
    world.service(a_service())
    world.start("t1", "n1", slot=1)
    first, second = "a" * 64, "b" * 64
    for container_id in (first, second):
        container = ContainerStatus(container_id=container_id)
        status = TaskStatus(state=TaskState.RUNNING, at=world.now, container=container)
        world.ok(ReportTasks(node_id="n1", reports=(TaskReport("t1", status),)))
    find = world.store.task_by_container
    assert find(second) == find(second[:12]) == world.task("t1")
    assert find(first) is find(second[:12] + "c") is None
    world.ok(DeleteTasks(ids=("t1",)))
    assert find(second) is None


def test_lookups_of_nodes_forget_old_addresses_keys_and_numbers(world):
    def announce(*keys):
        description = replace(a_node("n1").description, tunnel=TunnelKeys(lanes=keys))
        change = NodeChange(id="n1", description=description, manager_addr="10.0.0.1:2377")
        world.ok(ChangeNodes(changes=(replace(change, id="gone"), change)))
        return {key for key in ("", "k1", "k2") if "n1" in world.store.tunnel_key_owners(key)}

    assert announce("k1", "k2") == {"k1", "k2"}
    assert announce("", "k2") == {"k2"}
    world.node_state("n1", NodeState.DOWN)
    number = world.store.node("n1").number
    remove_node(world, "n1")
    assert not world.store.tunnel_key_owners("k2")
    assert world.store.last_edit_index("n1") == 0
    world.nodes(a_node("n3"))
    assert world.store.node("n3").number == number


def test_the_clusters_last_edit_index_moves_only_when_its_spec_changes(world):
    world.history_limit(1)
    created, cluster = world.store.index, world.store.cluster
    world.ok(PutCluster(cluster=cluster, expect=created))
    assert world.store.last_edit_index(cluster.id) == created
    world.ok(PutCluster(cluster=replace(cluster, spec=ClusterSpec()), expect=world.store.index))
    assert world.store.last_edit_index(cluster.id) == world.store.index


def test_updating_the_labels_of_a_secret_does_not_conflict_with_its_own_name(world):
    world.secrets(a_secret())
    world.ok(PutSecret(secret=with_spec(a_secret(), labels={"a": "b"}), expect=world.store.index))
    assert world.store.secrets.by_name("key").spec.labels == {"a": "b"}


def test_a_removed_network_or_secret_leaves_nothing_behind(world):
    world.secrets(a_secret())
    world.ok(DeleteNetwork(id="id-a"), DeleteSecret(id="id-key"))
    store = world.store
    assert store.network_by_name("a") is store.secrets.by_name("key") is None
    assert [network.id for network in store.ingress_networks()] == ["id-ingress"]
    assert store.free_addresses("id-a", world.now) == store.allocated_addresses("id-a") == 0
    assert (address_owners(store, "id-a"), store.address_holders("id-a")) == ({}, ())
    assert "not found" in world.refusal(DeleteNetwork(id="id-a"))
    world.ok(DeleteNetwork(id="id-ingress"))
    assert store.ingress_networks() == []


def test_a_container_is_written_only_if_a_command_of_its_node_changes_it(world):
    report = ContainerReport("box", "abc", "name", running=True)
    gone = replace(report, id="gone")
    world.ok(attach("box", "a"))
    world.ok(ReportContainers(node_id="n1", reports=(gone, report)))
    world.ok(attach("box", "b"))
    box = world.store.container("box")
    assert (box.container_id, box.name, box.running) == ("abc", "name", True)
    world.ok(
        attach("box", "a"),
        ReportContainers(node_id="n1", reports=(report,)),
        ReportContainers(node_id="n2", reports=(replace(report, running=False),)),
        DetachContainers(node_id="n1", ids=("gone", "box"), network_id="id-ingress"),
        DetachContainers(node_id="n2", ids=("box",)),
    )
    assert not world.change
    world.ok(DetachContainers(node_id="n1", ids=("box",), network_id="id-a"))
    assert world.store.container("box").attachments == box.attachments[1:]
    world.ok(DetachContainers(node_id="n1", ids=("box",)))
    assert not list(world.store.containers_on_node("n1"))


def test_adding_or_removing_swarm_cronjob_marks_the_services_with_its_labels_as_changed(world):
    world.service(a_service("job", labels={CRONJOB_ENABLE.name: "true"}))
    world.service(a_service("other"))
    assert world.change.services == {"other"}
    for tool in ("tool2", "tool1"):
        world.service(a_service(tool, image="crazymax/swarm-cronjob"))
        assert (world.change.services, world.store.cronjob_tool().id) == ({tool, "job"}, tool)
    for tool in ("tool1", "tool2"):
        world.ok(DeleteService(id=tool))
        assert world.change.services == {tool, "job"}
    assert world.store.cronjob_tool() is None


def test_a_higher_log_format_marks_all_services_as_changed_and_is_never_lowered():
    world = CheckedWorld(formats.V0_2)
    world.service(a_service())
    for world.level, changed in ((formats.V0_2, set()), (formats.V0_3, {"web"}), (5, set())):
        world.do()
        assert world.change.services == changed
    restored = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    assert world.store.format == world.store.effective_format == formats.V0_3
    assert restored.format == restored.effective_format == formats.V0_3


def test_states_that_differ_in_one_object_have_different_digests(world):
    before = snapshot.digest(world.store)()
    world.store.delete_node("n1")
    assert snapshot.digest(world.store)() != before


def test_format_5_refuses_a_name_that_is_taken():
    world = CheckedWorld(formats.FIRST)
    world.secrets(a_secret())
    assert "already exists" in world.refusal(
        PutSecret(secret=replace(a_secret(), id="2"), expect=0)
    )


def test_an_address_that_its_owner_keeps_through_a_write_is_never_released(world):
    world.ok(attach("box", "a"), world.put(a_service(networks=("a",))))
    world.ok(attach("box", "b"), world.put(a_service(networks=("a", "b"))))
    assert not any(pool.resting for pool in world.store.snapshot_pools())


def test_allocating_or_releasing_an_address_of_a_removed_network_does_nothing(world):
    """A command that names it may arrive late, and must not stop the managers."""
    store = world.store
    world.ok(attach("other", "a"))
    assert (store.allocated_addresses("id-a"), store.allocated_addresses("gone")) == (1, 0)
    assert store.allocate_address("gone", "box") == store.address_owner("gone", "10.0.0.2") == ""
    assert not store.is_allocatable("gone", "10.0.0.2")
    places = (Attachment("gone", "10.0.0.2"),)
    for attachments in (places, ()):
        store.put_container(AttachedContainer(id="box", node_id="n1", attachments=attachments))
    assert store.container("box").attachments == ()


def test_a_message_about_a_service_wakes_its_watchers(world):
    world.service(a_service())
    world.store.announce(world.found(), "volume", "moved")
    assert world.store.take_change().services == {"web"}


def test_the_change_set_omits_unwatched_tables_and_unchanged_routes(world):
    world.store.delete(world.store.web_sessions, "session")
    world.store.put_routes("web", ())
    assert not world.store.take_change()


def test_the_other_paths_of_a_host_stay_when_one_service_is_removed(world):
    world.service(routed("web", "shop.test"))
    world.service(routed("api", "shop.test", path="/api"))
    world.ok(DeleteService(id="api"))
    assert [owner for owner, _ in world.store.routes.of_host("shop.test").values()] == ["web"]


def test_names_that_differ_in_case_conflict_from_format_6_on():
    world = CheckedWorld(formats.FIRST)
    world.secrets(a_secret("key"), a_secret("Key"))
    world.level = formats.V0_2
    assert "Key" in world.refusal(PutSecret(secret=a_secret("KEY"), expect=0))


def test_a_status_report_does_not_reorder_tasks_because_format_5_depends_on_their_order():
    world = CheckedWorld(formats.FIRST)
    world.nodes(a_node("n1"))
    world.service(a_service())
    for name in "ba":
        task = world.start(name, "n1", slot=1)
    world.report("b", TaskState.RUNNING, err="a warning")
    for tasks in (world.store.active_tasks("web"), world.store.tasks_in_slot(task.slot_key)):
        assert [task.id for task in tasks] == ["b", "a"]


def test_a_port_without_a_published_number_is_no_ingress_port():
    assert ingress_ports((PortConfig(target_port=80),)) == []
