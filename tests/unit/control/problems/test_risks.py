"""Protection that nobody has asked for is a risk, with a command that ends it."""

import pytest
from msgspec.structs import replace
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.problems.risks import find_risks
from swarmlet.model.access.roles import LOCAL_ADMIN, Caller, ClientRole
from swarmlet.model.cluster_backups.settings import ROW, BackupProgress
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.notifications.records import NotificationReceiver, ReceiverForm
from swarmlet.model.objects import NodeState
from swarmlet.model.recovery import Recovery
from swarmlet.model.risks import ACCEPTED
from swarmlet.model.specs import ClusterSpec, Driver, Mount, Role, ServiceMode, VolumeOptions
from swarmlet.model.volumes.records import OperationKind
from swarmlet.state import commands, volumes

from tests.fakes.cluster_backups import BACKUPS
from tests.fakes.world import a_network, a_node, a_secret, result_of
from tests.unit.control.volumes.cluster import wait
from tests.unit.control.volumes.test_default_policy import (
    choose,
    cluster,
    deploy,
    service,
    with_database,
)

BY_HAND = {"backup_to": "/b", "backup_secret": "key"}
HOURLY = BY_HAND | {"backup_schedule": "@hourly"}
SHOP = Caller(role=ClientRole.DEPLOYER, stacks=("shop",))


def risks(world, caller=LOCAL_ADMIN):
    return {risk.kind: risk for risk in find_risks(world.store, caller, world.now) if risk}


def labelled(made, labels):
    return replace(made, spec=replace(made.spec, labels=made.spec.labels | labels))


def mounting(made, *mounts):
    template = made.spec.task_template
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    return replace(made, spec=replace(made.spec, task_template=template))


def change_cluster(world, **fields):
    old = world.store.cluster
    world.ok(commands.PutCluster(cluster=replace(old, **fields), expect=old.version))


def test_a_database_without_settings_has_three_risks_and_no_problem():
    world, _ = with_database()
    assert [(risk.kind, risk.title) for risk in risks(world).values()] == [
        ("no-backup", "the cluster's secrets and stacks have no backup; volume data has no backup"),
        (
            "no-receiver",
            "nobody is told of a problem, and no heartbeat shows that the cluster is dead",
        ),
        ("one-disk", "volume data is on one disk only, whose loss costs that data"),
    ]
    assert result_of(find_problems(world.store, world.now)) == []


def test_an_accepted_risk_is_marked_and_a_kind_of_a_later_release_does_no_harm():
    world, _ = with_database()
    change_cluster(world, spec=ClusterSpec(labels={ACCEPTED.name: "one-disk,of-the-future"}))
    assert [kind for kind, risk in risks(world).items() if risk.is_accepted] == ["one-disk"]


def test_each_stack_gets_its_own_advice_and_its_own_acceptance():
    world = cluster()
    for stack in ("shop", "pr-7"):
        deploy(world, labelled(service(stack, f"{stack}_data"), {STACK_LABEL: stack}))
    change_cluster(world, spec=ClusterSpec(labels={ACCEPTED.name: "one-disk:pr-*"}))
    found = list(filter(None, find_risks(world.store, LOCAL_ADMIN, world.now)))
    assert [(risk.kind, risk.stack) for risk in found if risk.is_accepted] == [("one-disk", "pr-7")]
    advised = {risk.stack: risk.advice.split()[-1] for risk in found if risk.kind == "one-disk"}
    assert advised == {"shop": "name-shop", "pr-7": "name-pr-7"}


def test_no_risks_are_listed_for_a_cluster_that_rehearses_a_recovery():
    world, _ = with_database()
    change_cluster(world, is_rehearsal=True)
    assert not risks(world)


def test_a_deployer_sees_only_the_risks_of_its_own_stacks_data():
    world = cluster()
    folder = Mount(type="bind", source="/srv/vault", target="/v")
    deploy(
        world,
        labelled(service("db", "shop_data"), {STACK_LABEL: "shop"}),
        labelled(service("bank", "bank_data"), {STACK_LABEL: "bank"}),
        labelled(mounting(service("vault"), folder), {STACK_LABEL: "bank"}),
    )
    found = risks(world, SHOP)
    assert [risk.title for risk in found.values()] == [
        "volume shop_data has no backup",
        "volume shop_data is on one disk only, whose loss costs that data",
    ]
    assert found["no-backup"].advice.startswith("ask an admin")
    assert not any(risk.acceptance for risk in found.values())
    assert "the same change in the stack's file: swarmlet" in found["one-disk"].advice
    choose(world, "none")
    change_cluster(world, spec=ClusterSpec(), volume_policy="none")
    deploy(world, labelled(service("late", "bank_late"), {STACK_LABEL: "bank"}))
    bank = Caller(role=ClientRole.DEPLOYER, stacks=("bank",))
    assert "late" in risks(world, bank)["empty-volume"].title
    assert "late" not in str(risks(world, SHOP))


# --- backups --------------------------------------------------------------------------------------


def enable_backups(world):
    world.ok(commands.SetClusterBackups(settings=BACKUPS))


def note_progress(world, **fields):
    world.store.put(world.store.backup_progress, ROW, BackupProgress(**fields))


def test_the_no_backup_risk_ends_with_the_first_backups_and_returns_when_they_are_disabled():
    world, _ = with_database()
    enable_backups(world)
    assert risks(world)["no-backup"].advice == "swarmlet backup now"
    note_progress(world, saved_at=world.now)
    risk = risks(world)["no-backup"]
    assert (risk.title, risk.advice) == ("volume data has no backup", "swarmlet backup now")
    world.rest()
    wait(world, 3600)
    assert "no-backup" not in risks(world)
    world.ok(commands.SetClusterBackups(settings=None))
    risk = risks(world)["no-backup"]
    assert risk.title.endswith("have no backup; volume data has no scheduled backup")
    assert risk.advice == "swarmlet backup enable PLACE"


def test_secrets_and_stacks_are_reported_without_backup_although_volumes_have_backups():
    world = cluster()
    world.nodes(a_node("m1", role=Role.MANAGER))
    world.secrets(a_secret())
    deploy(world, service("db", on="n1", **HOURLY))
    wait(world, 3600)
    title = risks(world)["no-backup"].title
    assert title.startswith(
        "the cluster's secrets and stacks have no backup, and would be lost with"
    )
    assert "volume" not in title


def test_a_services_own_repository_without_a_schedule_is_a_risk_despite_cluster_backups():
    world, _ = with_database(**BY_HAND)
    enable_backups(world)
    note_progress(world, saved_at=world.now)
    advice = risks(world)["no-backup"].advice
    assert advice == "swarmlet service update --backup-schedule @daily name-db"


def test_the_no_backup_risk_omits_a_volume_only_if_all_its_services_opt_out():
    world, _ = with_database(backup_to="none")
    assert "volume" not in risks(world)["no-backup"].title
    deploy(world, service("web"))
    assert "volume data" in risks(world)["no-backup"].title


def test_no_backup_is_advised_while_a_recovery_holds_backups_back():
    world, _ = with_database()
    enable_backups(world)
    world.store.put(world.store.recoveries, ROW, Recovery(source="/p", taken_at=1, began_at=1))
    assert "no-backup" not in risks(world)


def test_a_backup_that_fails_is_a_problem_and_not_repeated_as_a_risk():
    world, _ = with_database()
    enable_backups(world)
    world.failing.add(OperationKind.BACKUP)
    world.rest()
    wait(world, 3600)
    note_progress(world, failures=1, error="no bucket")
    assert "no-backup" not in risks(world)
    problems = result_of(find_problems(world.store, world.now))
    assert "volume-unprotected" in [problem.kind for problem in problems]


# --- one disk -------------------------------------------------------------------------------------


def test_the_advised_copies_end_the_single_disk_risk_and_keep_the_volume_policy():
    world, _ = with_database()
    advice = risks(world)["one-disk"].advice
    assert advice == "swarmlet service update --volume-policy move --volume-copies 2 name-db"
    deploy(world, service("db", volumes_policy="move", volumes_copies="2"))
    assert "one-disk" not in risks(world)
    assert (volumes.group_policy(world.store, world.group()), len(world.group().copies)) == (
        "move",
        1,
    )


def test_the_single_disk_risk_of_a_postgres_advises_the_database_setting():
    world = cluster()
    made = service("db")
    template = made.spec.task_template
    template = replace(template, container_spec=replace(template.container, image="postgres:17"))
    deploy(world, replace(made, spec=replace(made.spec, task_template=template)))
    risk = risks(world)["one-disk"]
    assert "swarmlet.volumes.database=postgres" in risk.title
    assert risk.advice.endswith("--volume-database postgres --volume-copies 2 name-db")


def test_the_single_disk_risk_advises_no_copy_if_no_node_could_hold_one():
    world, _ = with_database(on="n1")
    advice = risks(world)["one-disk"].advice
    assert advice == "swarmlet service update --constraint-rm node.id==n1 name-db"
    for node_id in ("n2", "n3"):
        world.store.delete_node(node_id)
    assert risks(world)["one-disk"].advice.endswith("swarmlet node add USER@HOST")


@pytest.mark.parametrize(
    ("node", "mount"),
    [
        ("n1", Mount(type="bind", source="/srv/conf", target="/c", read_only=True)),
        ("", Mount(type="volume", source="srv.anchor", target="/dev/.srv", read_only=True)),
    ],
    ids=["constraint", "anchor"],
)
def test_no_second_copy_is_advised_for_a_service_that_needs_folders_of_its_node(node, mount):
    world = cluster()
    data = Mount(type="volume", source="data", target="/d")
    deploy(world, mounting(service("db", on=node, volumes_policy="stay"), data, mount))
    risk = risks(world)["one-disk"]
    assert risk.title.startswith("volume data is")
    assert risk.advice.endswith("swarmlet service update --volume-copies 1 name-db")


@pytest.mark.parametrize(
    "labels",
    [
        {"swarmlet.volumes.copies": "1"},
        {"swarmlet.volumes.policy": "none"},
        {"swarmlet.volumes.policy": "stay", "swarmlet.min-available": "majority"},
    ],
    ids=["one copy is chosen", "cache", "member of clustered software"],
)
def test_no_disk_risk_is_reported_for_a_service_whose_labels_have_accepted_it(labels):
    world = cluster()
    deploy(world, labelled(service("db"), labels))
    assert not {"one-disk", "unmanaged-data"} & risks(world).keys()


def test_a_volume_whose_node_is_down_is_not_listed_as_a_single_disk_risk():
    world, home = with_database()
    world.node_state(home, NodeState.DOWN)
    assert "one-disk" not in risks(world)


def test_a_volume_is_at_risk_while_its_service_is_scaled_to_zero_but_not_after_its_removal():
    world, _ = with_database()
    deploy(world, service("db", replicas=0))
    assert "volume data" in risks(world)["one-disk"].title
    world.ok(commands.DeleteService(id="db"))
    wait(world, 60)
    assert "volume data" not in str(risks(world))


def test_the_disk_risk_names_volumes_without_a_backup_before_those_that_have_one():
    world = cluster()
    world.secrets(a_secret())
    deploy(world, service("db", "a", **HOURLY))
    wait(world, 3600)
    assert risks(world)["one-disk"].title.endswith("costs the writes since the last backup")
    deploy(world, *(service(name, name) for name in "wxyz"))
    title = risks(world)["one-disk"].title
    assert title == "volumes w, x, y and 2 more are on one disk only, whose loss costs that data"


# --- data that swarmlet does not manage -----------------------------------------------------------

NFS = VolumeOptions(driver_config=Driver(name="local", options={"type": "nfs"}))


@pytest.mark.parametrize(
    ("mount", "is_named"),
    [
        (Mount(type="bind", source="/srv/pg", target="/d"), True),
        (Mount(type="bind", source="/runner/data", target="/d"), True),
        (Mount(type="bind", source="/srv/pg", target="/d", read_only=True), False),
        (Mount(type="bind", source="/var/run/docker.sock", target="/d"), False),
        (Mount(type="bind", source="/etc/localtime", target="/d"), False),
        (Mount(type="bind", source="/proc/", target="/d"), False),
        (Mount(type="volume", source="files", target="/d", volume_options=NFS), False),
        (Mount(type="tmpfs", target="/d"), False),
    ],
)
def test_a_bind_mount_that_may_hold_data_is_listed_as_an_unmanaged_data_risk(mount, is_named):
    world = cluster()
    deploy(world, mounting(service("db"), mount))
    titles = [risk.title for risk in risks(world).values() if risk.kind == "unmanaged-data"]
    assert titles == [f"swarmlet neither copies nor backs up {mount.source} of name-db"] * is_named


def test_a_volume_policy_is_advised_only_if_each_replica_has_its_own_volume():
    world = cluster()
    deploy(world, service("many", replicas=2))
    assert "--volume-policy" not in risks(world)["unmanaged-data"].advice
    deploy(world, service("slots", "d{{.Task.Slot}}", replicas=2))
    advice = risks(world)["unmanaged-data"].advice
    assert advice == "swarmlet service update --volume-policy stay name-slots"


def test_opting_out_is_advised_only_where_it_ends_no_backups():
    world = cluster()
    folder = Mount(type="bind", source="/srv/files", target="/f")
    deploy(world, mounting(service("db"), folder))
    assert risks(world)["unmanaged-data"].advice.endswith("--backup-to none name-db")
    deploy(world, mounting(service("db"), folder, Mount(type="volume", source="data", target="/d")))
    assert "--backup-to" not in risks(world)["unmanaged-data"].advice
    deploy(world, mounting(service("db", backup_to="none"), folder))
    assert "unmanaged-data" not in risks(world)


def test_a_volume_becomes_unmanaged_when_its_service_gets_a_second_replica():
    world, _ = with_database()
    deploy(world, service("db", replicas=2))
    assert "data of name-db" in risks(world)["unmanaged-data"].title


def test_sharing_a_managed_volume_is_an_unmanaged_data_risk_only_for_a_global_service():
    world, _ = with_database()
    deploy(world, service("workers", replicas=2))
    assert "unmanaged-data" not in risks(world)
    agent = service("agent")
    deploy(world, replace(agent, spec=replace(agent.spec, mode=ServiceMode(global_={}))))
    assert risks(world)["unmanaged-data"].title.endswith("data of name-agent")


def test_an_upgraded_cluster_is_advised_the_default_policy_and_keeps_a_risk_if_it_declines():
    world, _ = with_database("none")
    found = risks(world)
    assert found["empty-volume"].title == "name-db can start on another node with an empty volume"
    assert found["empty-volume"].advice == "swarmlet update --default-volume-policy move"
    assert "unmanaged-data" not in found
    choose(world, "none")
    assert list(risks(world))[2:] == ["unmanaged-data"]


# --- messages -------------------------------------------------------------------------------------


def with_receivers(*forms, url="https://monitor.test/"):
    world = cluster()
    for form in forms:
        receiver = NotificationReceiver(name=form, url=url + form, form=ReceiverForm(form))
        world.ok(commands.AddReceiver(receiver=receiver))
    return world


@pytest.mark.parametrize(
    ("forms", "kinds"),
    [
        ((), ["no-receiver"]),
        (("slack",), ["no-heartbeat"]),
        (("heartbeat",), []),
        (("slack", "heartbeat"), []),
    ],
)
def test_only_a_heartbeat_counts_as_protection_against_an_unnoticed_dead_cluster(forms, kinds):
    assert list(risks(with_receivers(*forms)))[1:] == kinds


def test_a_heartbeat_that_keeps_failing_brings_the_no_heartbeat_risk_back():
    world = with_receivers("heartbeat")
    version = world.store.receivers["heartbeat"].version
    world.ok(commands.RecordDelivery(name="heartbeat", expect=version, error="HTTP 404"))
    assert "no-heartbeat" not in risks(world)
    world.pass_time(301)
    assert risks(world)["no-heartbeat"].advice == "swarmlet notify test heartbeat"


def test_a_heartbeat_monitor_that_runs_in_the_cluster_itself_is_listed_as_a_risk():
    world = with_receivers("heartbeat", url="https://Kuma.Example.com/api/push/")
    world.networks(a_network("ingress"))
    route = {"swarmlet.http.hosts": "kuma.example.com", "swarmlet.http.port": "3001"}
    deploy(world, labelled(service("kuma"), route))
    assert "runs in the cluster itself" in risks(world)["no-heartbeat"].title
