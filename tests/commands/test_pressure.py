"""A node ends a runaway task, the cluster does not spread it, and ``status`` names it."""

from itertools import pairwise

import pytest
from msgspec.structs import replace
from swarmlet.api.access.view import ScopedView
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.problems.pressure import joined_with_shortage, shortage_problems
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import AS_COMPOSE_LABEL, STACK_LABEL
from swarmlet.model.pressure import END_TASKS, Shortage, Supply, SupplyHolder
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.specs import Role
from swarmlet.node.pressure.core.rule import SLOWEST_LOOK
from swarmlet.rpc.core.messages import SessionSettings, Welcome
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.store import Store, StoreView

from tests.commands.outages import restart_daemon, take_down
from tests.sim.cluster import supplies
from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.users import service_spec

MIB = 1 << 20


def limit(cluster, supply, size, **appetites):
    """Give each machine this much of a supply, and let the services use it."""
    for machine in cluster.machines.values():
        own = supplies.of(machine)
        own.sizes[supply] = size
        own.appetites |= {(supply, name): use for name, use in appetites.items()}
    cluster.sleep(SLOWEST_LOOK)


def with_volume(name, **container):
    mount = {"Type": "volume", "Source": name, "Target": "/data"}
    return service_spec(name, "serves:1", container={"Mounts": [mount], **container})


def tasks(cluster, name):
    view = cluster.world.view
    found = view.tasks_of_service(view.service_by_name(name).id)
    return sorted(found, key=lambda task: task.created_at)


def endings(cluster, name):
    return [task for task in tasks(cluster, name) if task.status.ended_for]


def status_with(cluster, text):
    for _ in range(12):
        if text in (out := cluster.run("status").out):
            return out
        cluster.sleep(5)
    raise AssertionError(out)


def make_short(cluster, name):
    machine = cluster.machines[name]
    supplies.of(machine).sizes[Supply.MEMORY] = 1000 * MIB
    supplies.of(machine).outside[Supply.MEMORY] = 950 * MIB
    cluster.until(lambda: cluster.world.view.node(machine.node_id).description.short_of, 60)


@pytest.fixture
def leaking(cluster):
    limit(cluster, Supply.MEMORY, 400 * MIB, db=lambda _: 120 * MIB, app=lambda s: s * 20 * MIB)
    cluster.create(with_volume("db"))
    return cluster


def test_a_compose_project_is_advised_to_set_the_limit_in_its_file(leaking):
    labels = {AS_COMPOSE_LABEL: "true", STACK_LABEL: "shop"}
    leaking.create(service_spec("app", "serves:1") | {"Labels": labels})
    out = status_with(leaking, "node n1 was short of memory because of app")
    assert "set mem_limit for app in its Compose file" in out
    assert "service update" not in out


def test_the_leaking_task_is_ended_and_status_names_it(leaking):
    leaking.create(service_spec("app", "serves:1"))
    out = status_with(leaking, "node n1 was short of memory because of app")
    assert "db.1 held 120MiB; the node has ended app.1" in out
    assert "swarmlet service update --limit-memory SIZE app" in out
    assert "running out of memory: it had grown to" in endings(leaking, "app")[0].status.err
    assert len(tasks(leaking, "db")) == 1
    leaking.ok("service", "rm", "app")
    status_with(leaking, "No problems")


def test_an_admin_can_turn_the_ending_off_and_is_still_told(leaking):
    leaking.ok("update", "--no-end-runaway-tasks")
    leaking.create(service_spec("app", "serves:1"))
    status_with(leaking, "node n1 is short of memory because of app")
    assert not endings(leaking, "app")


def test_a_node_ends_no_task_while_a_manager_could_not_store_that(leaking, monkeypatch):
    supports = StoreView.supports
    monkeypatch.setattr(StoreView, "supports", lambda v, x: x is not END_TASKS and supports(v, x))
    restart_daemon(leaking)
    leaking.create(service_spec("app", "serves:1"))
    leaking.sleep(60)
    assert len(tasks(leaking, "app")) == 1


@pytest.mark.parametrize("message", [Welcome, SessionSettings])
def test_an_older_leader_which_does_not_know_the_setting_allows_no_ending(message):
    assert not message(heartbeat=SECOND, managers=(), role=Role.WORKER).ends_tasks


def test_a_kill_by_the_kernel_is_blamed_on_the_task_that_grew(leaking):
    leaking.ok("update", "--no-end-runaway-tasks")
    leaking.create(service_spec("app", "serves:1"))
    leaking.sleep(15)
    engine = leaking.machines["n1"].engine
    engine.end(engine.running("db")[0]["Id"], 137, oom=True)
    out = status_with(leaking, "the kernel has killed a process of db.1")
    assert "--limit-memory SIZE app" in out
    assert tasks(leaking, "db")[0].status.err.endswith(": its node ran out of memory")


@pytest.mark.parametrize(("size", "delay"), [(240, 0), (275, 2)], ids=["unseen", "running out"])
def test_a_leak_that_the_kernel_has_killed_whole_is_still_named(leaking, size, delay):
    leaking.ok("update", "--no-end-runaway-tasks")
    machine = leaking.machines["n1"]
    own = supplies.of(machine)
    own.appetites[Supply.MEMORY, "app"] = lambda seconds: min(seconds * 20, size) * MIB
    leaking.create(service_spec("app", "serves:1"))
    leaking.sleep(15)
    own.outside[Supply.MEMORY] = (size - 15) * MIB  # its pages are not freed at once
    own.appetites.pop((Supply.MEMORY, "app"))
    leaking.sleep(delay)  # the engine may tell of it only after the next look
    machine.engine.end(machine.engine.running("app")[0]["Id"], 137, oom=True)
    leaking.sleep(2)
    own.outside.clear()
    out = status_with(leaking, "the kernel has killed a process of app.1")
    assert "short of memory because of app" in out
    assert "otherwise" not in out


def test_a_node_without_a_manager_ends_the_task(make_cluster):
    cluster = make_cluster(workers=1)
    limit(cluster, Supply.PROCESSES, 1500, app=lambda seconds: 1 + seconds * 50)
    pinned = {"Placement": {"Constraints": ["node.hostname==n2"]}}
    cluster.create(service_spec("app", "serves:1", template=pinned))
    cluster.machines["n1"].power_off()
    cluster.until(lambda: not cluster.machines["n2"].engine.running("app"), 60)
    cluster.machines["n1"].power_on()
    cluster.sleep(30)
    assert endings(cluster, "app")[0].status.ended_for is Supply.PROCESSES


@pytest.mark.parametrize("history", [5, 0])
def test_an_ended_task_returns_ever_more_slowly_and_to_the_same_node(make_cluster, history):
    cluster = make_cluster(workers=1)
    cluster.ok("update", "--task-history-limit", history)
    limit(cluster, Supply.MEMORY, 400 * MIB, app=lambda seconds: seconds * 80 * MIB)
    cluster.create(service_spec("app", "serves:1"))
    home = tasks(cluster, "app")[0].node_id
    here = {"Placement": {"Constraints": [f"node.id=={home}"]}}
    cluster.create(service_spec("web", "serves:1", replicas=2, template=here))
    cluster.until(lambda: len(endings(cluster, "app")) == 4, 200)
    ended = endings(cluster, "app")
    rests = [(b.running_at - a.status.at) / SECOND for a, b in pairwise(ended)]
    assert [round(rest, -1) for rest in rests] == [10, 30, 90]
    assert {task.node_id for task in ended} == {home}


@pytest.mark.parametrize("labels", [{}, {AS_COMPOSE_LABEL: "true"}], ids=["swarm", "compose"])
def test_the_container_that_filled_a_disk_is_deleted_unless_compose_would_keep_it(cluster, labels):
    limit(cluster, Supply.DISK, 1000 * MIB, db=lambda _: 100 * MIB, app=lambda s: s * 30 * MIB)
    cluster.create(with_volume("db"))
    cluster.create(service_spec("app", "serves:1", Labels=labels))
    engine = cluster.machines["n1"].engine
    container = engine.running("app")[0]["Id"]
    status_with(cluster, "short of disk space because of app")
    cluster.until(lambda: endings(cluster, "app"))
    cluster.sleep(5)
    assert (container in engine.containers) == bool(labels)


@pytest.mark.parametrize("volume", ["", "a" * 64], ids=["none", "anonymous"])
def test_the_large_container_of_a_failed_task_is_deleted_unless_a_volume_would_go_too(
    cluster, volume
):
    limit(cluster, Supply.DISK, 1000 * MIB, app=lambda _: 500 * MIB)
    cluster.create(
        service_spec("app", "serves:1", template={"RestartPolicy": {"Condition": "none"}})
    )
    cluster.sleep(10)
    machine = cluster.machines["n1"]
    container = machine.engine.running("app")[0]
    if volume:
        container["Mounts"] = [{"Name": volume, "Destination": "/data", "RW": True}]
    machine.engine.end(container["Id"], 1)
    supplies.of(machine).outside[Supply.DISK] = 490 * MIB
    cluster.sleep(15)
    assert (container["Id"] in machine.engine.containers) == bool(volume)


def test_a_task_that_filled_its_kept_container_waits_until_the_disk_has_room(cluster):
    limit(cluster, Supply.DISK, 1000 * MIB, db=lambda _: 100 * MIB, up=lambda s: s * 20 * MIB)
    cluster.create(with_volume("db"))
    cluster.create(service_spec("up", "serves:1", Labels={AS_COMPOSE_LABEL: "true"}))
    cluster.until(lambda: endings(cluster, "up"), 60)
    cluster.sleep(30)
    assert "waits for room there" in cluster.run("service", "why", "up").out
    supplies.of(cluster.machines["n1"]).sizes[Supply.DISK] *= 100
    cluster.until(lambda: cluster.machines["n1"].engine.running("up"), 60)
    assert len(tasks(cluster, "db")) == 1


def start_database_on_small_disk(cluster):
    """Beside it, a service ``up`` would fill the disk within a minute."""
    limit(cluster, Supply.DISK, 1000 * MIB, db=lambda _: 100 * MIB, up=lambda s: s * 20 * MIB)
    cluster.create(with_volume("db", Args=["postgres", "-D", "/data"]))


@pytest.mark.parametrize("options", [[], ["--sidecar-of=web"]], ids=["service", "sidecar"])
def test_a_task_that_filled_a_disk_waits_for_room_also_without_a_history(cluster, options):
    cluster.ok("update", "--task-history-limit", 0)
    start_database_on_small_disk(cluster)
    cluster.create(service_spec("web", "serves:1"))
    cluster.ok(
        "service", "create", "-d", "--name=up", "--mount=src=up,dst=/up", *options, "serves:1"
    )
    cluster.sleep(150)
    machine = cluster.machines["n1"]
    assert not machine.engine.running("up")
    assert "waits for room there" in cluster.run("service", "why", "up").out
    supplies.of(machine).sizes[Supply.DISK] *= 100
    cluster.until(lambda: machine.engine.running("up"), 60)


def test_a_task_that_is_restarted_by_hand_on_the_disk_that_it_filled_is_ended_again(cluster):
    start_database_on_small_disk(cluster)
    cluster.create(with_volume("up"))
    cluster.until(lambda: endings(cluster, "up"), 60)
    own = supplies.of(cluster.machines["n1"])
    own.appetites[Supply.DISK, "up"] = lambda seconds: seconds * MIB
    cluster.ok("service", "update", "--detach", "--force", "up")
    cluster.until(lambda: len(endings(cluster, "up")) == 2, 60)
    assert not own.levels(on_disk=True)[0].is_exhausted


def test_a_full_disk_is_measured_again_when_its_node_learns_of_a_task(cluster):
    own = supplies.of(cluster.machines["n1"])
    own.outside[Supply.DISK] = 1000 * MIB  # the volume, as a daemon sees it that has just started
    limit(cluster, Supply.DISK, 1000 * MIB, db=lambda _: 1000 * MIB)
    cluster.create(with_volume("db"))
    own.outside.clear()
    cluster.sleep(5)
    out = cluster.run("status").out
    assert "outage: node n1 is short of disk space" in out
    assert "db.1 held 1000MiB" in out


def test_a_task_that_filled_a_disk_follows_its_volume_although_that_disk_stays_full(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.ok("node", "update", "--availability=pause", "n2")
    start_database_on_small_disk(cluster)
    cluster.create(writer_spec("up", "data", {"swarmlet.volumes.policy": "move"}))
    cluster.until(lambda: endings(cluster, "up"), 60)
    supplies.of(cluster.machines["n1"]).outside[Supply.DISK] = 870 * MIB
    cluster.ok("node", "activate", "n2")
    assert "service up runs again" in cluster.ok("volume", "move", "data", "n2").err


def test_a_database_that_fills_its_disk_is_an_outage_and_runs_on(cluster):
    limit(cluster, Supply.DISK, 1000 * MIB, db=lambda seconds: seconds * 20 * MIB)
    cluster.create(with_volume("logger"))
    cluster.create(with_volume("db"))
    cluster.sleep(30)
    status_with(cluster, "outage: node n1 is short of disk space because of db")
    assert len(tasks(cluster, "db")) == 1


def test_a_short_node_takes_over_only_a_service_that_would_have_no_replica(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.create(service_spec("web", "serves:1", replicas=2))
    make_short(cluster, "n1")
    cluster.create(service_spec("lone", "serves:1"))
    engine = cluster.machines["n1"].engine
    assert not engine.running("lone")
    take_down(cluster, "n2")
    cluster.until(lambda: engine.running("lone"))
    cluster.sleep(10)
    assert len(engine.running("web")) == 1
    assert "short of memory" in tasks(cluster, "web")[-1].status.err
    supplies.of(cluster.machines["n1"]).outside.clear()
    cluster.until(lambda: len(engine.running("web")) == 2)


def test_a_service_on_the_only_node_can_be_updated_while_that_is_short(cluster):
    cluster.create(service_spec("web", "serves:1", replicas=2))
    make_short(cluster, "n1")
    cluster.ok("service", "update", "--limit-memory", "100m", "web")


def test_a_client_of_one_stack_learns_no_names_from_a_shortage(cluster):
    cluster.create(service_spec("secret", "serves:1"))
    view = cluster.world.view
    holder = SupplyHolder(task_id="t", name="secret.1", service="secret", amount=9)
    shortages = [
        Shortage(supply=supply, size=9, free=0, holders=(holder,), culprit=holder)
        for supply in Supply
    ]
    measured = shortage_problems(view, next(iter(view.nodes())), shortages).values()

    def listed(view):
        steps = find_problems(view, 0, measured)
        try:
            while True:
                next(steps)
        except StopIteration as end:
            return end.value

    limited = ScopedView(view, Caller(role=ClientRole.VIEWER, stacks=("shop",)))
    assert len(listed(limited)) == 3
    assert "secret" not in repr(listed(limited))
    assert "secret" in repr(listed(view))


def reserving(name, size):
    reservations = {"Resources": {"Reservations": {"MemoryBytes": size}}}
    return service_spec(name, "serves:1", template=reservations)


def test_a_new_service_cannot_reserve_what_its_machine_needs(cluster):
    limit(cluster, Supply.MEMORY, 8192 * MIB)
    restart_daemon(cluster)
    cluster.ok("service", "create", "-d", "--name=big", "--reserve-memory=8000m", "serves:1")
    cluster.sleep(5)
    assert "at most 7.5GiB is free, on n1" in cluster.run("service", "why", "big").out
    cluster.create(reserving("fits", 7680 * MIB))


def test_a_service_from_an_older_release_keeps_the_room_that_it_had(cluster, monkeypatch):
    limit(cluster, Supply.MEMORY, 8192 * MIB)
    restart_daemon(cluster)
    with monkeypatch.context() as older:
        of_last_release = property(lambda _: formats.V0_6, lambda *_: None)
        older.setattr(Store, "effective_format", of_last_release, raising=False)
        cluster.create(reserving("old", 8000 * MIB))
    cluster.ok("service", "scale", "old=0")
    cluster.ok("service", "scale", "old=1")
    cluster.ok("service", "update", "--force", "old")
    assert next(iter(cluster.world.view.nodes())).description.kept_memory == 512 * MIB
    assert cluster.machines["n1"].engine.running("old")


def with_replicas(make_cluster, size, replicas=4):
    """Two nodes of 700 MiB, with replicas of this size."""
    cluster = make_cluster(workers=1)
    limit(cluster, Supply.MEMORY, 700 * MIB, web=lambda seconds: min(seconds / 20, 1) * size)
    cluster.create(service_spec("web", "serves:1", replicas=replicas))
    cluster.sleep(60)
    return cluster


def test_only_those_replacements_start_that_fit_by_their_use(make_cluster):
    cluster = with_replicas(make_cluster, 190 * MIB)
    risks = cluster.run("doctor", "--only", "risks").out
    assert "were lost, the other nodes would have no room for 1" in risks
    take_down(cluster, "n2")
    cluster.sleep(120)
    engine = cluster.machines["n1"].engine
    assert len(engine.running("web")) == 3
    assert not endings(cluster, "web")
    assert "too little free memory on 1 node" in cluster.run("service", "why", "web").out
    supplies.of(cluster.machines["n1"]).sizes[Supply.MEMORY] *= 2
    cluster.until(lambda: len(engine.running("web")) == 4, 60)


def test_replicas_that_fit_are_no_risk_and_are_all_replaced(make_cluster):
    cluster = with_replicas(make_cluster, 150 * MIB)
    assert "no-room" not in cluster.run("status").err
    take_down(cluster, "n2")
    cluster.until(lambda: len(cluster.machines["n1"].engine.running("web")) == 4)


def test_a_service_gets_one_replica_even_if_that_does_not_fit(make_cluster):
    cluster = make_cluster(workers=1)
    limit(cluster, Supply.MEMORY, 700 * MIB, web=lambda _: 200 * MIB)
    supplies.of(cluster.machines["n1"]).outside[Supply.MEMORY] = 460 * MIB
    cluster.ok("node", "update", "--availability=pause", "n1")
    cluster.create(service_spec("web", "serves:1", replicas=2))
    cluster.ok("node", "activate", "n1")
    cluster.sleep(30)
    take_down(cluster, "n2")
    cluster.sleep(30)
    assert len(cluster.machines["n1"].engine.running("web")) == 1


def test_a_steady_use_writes_nothing_and_a_new_one_restarts_no_wait(make_cluster):
    cluster = with_replicas(make_cluster, 150 * MIB)
    machine = cluster.machines["n2"]
    before = cluster.world.view.node(machine.node_id)
    supplies.of(machine).appetites[Supply.MEMORY, "web"] = lambda s: (150 + s % 10) * MIB
    cluster.sleep(120)
    assert cluster.world.view.node(machine.node_id) == before
    supplies.of(machine).appetites[Supply.MEMORY, "web"] = lambda _: 50 * MIB
    cluster.sleep(30)
    after = cluster.world.view.node(machine.node_id)
    assert list(after.description.memory_use.task_sizes.values()) == [50 * MIB]
    assert after.updated_at == before.updated_at


@pytest.mark.parametrize(
    "command", [["postgres", "-D", "/data"], ["docker-entrypoint.sh", "mariadbd"]], ids=str
)
def test_a_task_that_fills_its_volume_is_ended_to_save_a_database(cluster, command):
    limit(cluster, Supply.DISK, 1000 * MIB, db=lambda _: 100 * MIB, up=lambda s: s * 20 * MIB)
    cluster.create(with_volume("db", Args=command))
    cluster.create(with_volume("up"))
    cluster.sleep(30)
    out = status_with(cluster, "the node has ended up.1")
    assert "outage: node" not in out
    cluster.sleep(30)
    assert "waits for room there" in cluster.run("service", "why", "up").out
    assert len(tasks(cluster, "db")) == 1


@pytest.mark.parametrize("culprit", ["app", "other"])
def test_a_growing_log_is_part_of_the_full_disk_that_its_service_has_caused(cluster, culprit):
    node = next(iter(cluster.world.view.nodes()))
    holder = SupplyHolder(task_id="t", name=f"{culprit}.1", service=culprit)
    log = replace(ClusterProblem.of(ProblemKind.LOG_UNLIMITED, "app", ""), service="app")
    shortage = Shortage(supply=Supply.DISK, size=9, free=0, culprit=holder)
    causes = joined_with_shortage(log, node, [shortage]).caused_by
    assert causes == ((f"disk-full/{node.id}",) if culprit == "app" else ())


def test_a_lone_site_that_writes_little_to_a_disk_that_others_filled_runs_on_unblamed(cluster):
    limit(cluster, Supply.DISK, 1000 * MIB, site=lambda seconds: min(seconds / 10, 8) * MIB)
    supplies.of(cluster.machines["n1"]).outside[Supply.DISK] = 990 * MIB
    cluster.create(service_spec("site", "serves:1"))
    cluster.sleep(200)
    assert not endings(cluster, "site")
    assert "because of" not in status_with(cluster, "node n1 is short of disk space")
