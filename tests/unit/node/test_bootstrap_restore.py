"""Restoring a cluster from a backup."""

from random import Random
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model.objects import ApiClient, Cluster, Node, TaskState
from swarmlet.model.specs import ClusterSpec, Role
from swarmlet.node import bootstrap, join
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.security import ca, tokens
from swarmlet.state import snapshot
from swarmlet.state.commands import FORMAT, PutCluster, PutNetwork
from swarmlet.state.store import Store
from swarmlet.state.volumes import is_default_on

from tests.fakes.world import START, World, a_job, a_network, a_node, a_secret, a_service

LATER = Instant(START + 3600 * SECOND)
ROOT = ca.create_root(START)
CLUSTER = Cluster(
    id="c1",
    spec=ClusterSpec(name="prod"),
    root_ca=ROOT,
    tokens=tokens.new_pair(ca.digest(ROOT.cert), Random(1)),
)


@pytest.fixture
def world():
    """Two nodes that run a service, and have completed a job."""
    world = World()
    world.fates["once:1"] = TaskState.COMPLETE
    world.ok(PutCluster(cluster=CLUSTER, expect=0))
    manager = replace(a_node("m1", role=Role.MANAGER), manager_addr="10.0.0.1:2377")
    world.nodes(manager, a_node("w1", labels={"disk": "ssd"}))
    world.secrets(a_secret())
    world.service(a_service(replicas=3))
    world.service(a_job("job", image="once:1"))
    world.run()
    return world


def saved(world: World) -> Store:
    return snapshot.read_backup(snapshot.snapshot_store(world.store)())


def restored(world: World, hostname: str = "new", **options) -> tuple[World, Node]:
    """Back up a cluster and restore it; return the new cluster and its only node."""
    founded = bootstrap.restore_cluster(
        saved(world),
        "10.0.0.9:2377",
        hostname=hostname,
        now=lambda: LATER,
        rng=Random(2),
        **options,
    )
    again = World()
    again.store, again.now, again._ids = snapshot.restore_store(founded.state), LATER, world._ids
    assert again.store.index == founded.index == world.store.index + 1
    assert again.store.format == FORMAT
    assert again.store.cluster is not None
    assert again.store.cluster.id == founded.identity.cluster_id
    [node] = again.store.nodes()
    assert (node.id, node.manager_addr) == (founded.identity.node_id, "10.0.0.9:2377")
    return again, node


def test_restore_restarts_services_but_does_not_repeat_completed_jobs(world):
    """A job may have side effects, such as sending mail."""
    again, node = restored(world)
    again.fates["once:1"] = TaskState.COMPLETE
    before = {task.id for task in world.store.tasks_of_service("job")}
    again.nodes(replace(a_node(node.id), spec=node.spec, role=Role.MANAGER))
    again.run()
    assert [task.node_id for task in again.running()] == [node.id] * 3
    assert {task.id for task in again.store.tasks_of_service("job")} == before


@pytest.mark.parametrize("policy", ["move", "none"])
def test_a_restored_cluster_has_the_default_volume_policy_of_its_backup(world, policy):
    cluster = replace(CLUSTER, volume_policy=policy)
    world.ok(PutCluster(cluster=cluster, expect=world.store.cluster.version))
    again, _ = restored(world)
    assert is_default_on(again.store) == (policy == "move")


def test_restored_cluster_has_a_new_id_but_the_same_ca_tokens_and_secrets(world):
    again, _ = restored(world)
    cluster = again.store.cluster
    assert cluster is not None
    assert cluster.id != "c1"
    assert (cluster.tokens, cluster.root_ca) == (CLUSTER.tokens, ROOT)
    assert [secret.data for secret in again.store.secrets.all()] == [b"s3cret"]


def test_restoring_manager_keeps_the_labels_of_the_node_with_its_hostname(world):
    """The labels of the other former nodes are reported to the operator."""
    manager, worker = bootstrap.former_nodes(world.store)
    assert (manager.hostname, manager.role) == ("host-m1", Role.MANAGER)
    assert (worker.hostname, worker.labels) == ("host-w1", {"disk": "ssd"})
    assert restored(world, "host-w1")[1].spec.labels == {"disk": "ssd"}
    assert restored(world, "host-m1")[1].spec.labels == {}


def test_a_backup_of_a_newer_version_is_refused(world):
    newer = msgspec.msgpack.decode(snapshot.snapshot_store(world.store)())
    newer[0] = FORMAT + 1
    with pytest.raises(InvalidInput, match="reads up to"):
        snapshot.read_backup(msgspec.msgpack.encode(newer))
    for rubbish in (b"", b"rubbish", snapshot.snapshot_store(Store())()):
        with pytest.raises(InvalidInput, match="cannot be restored"):
            snapshot.read_backup(rubbish)


async def test_restore_is_refused_while_a_manager_of_the_original_cluster_answers(world):
    """Both clusters would run every service."""
    alive = mock.AsyncMock(return_value="10.0.0.1:2377")
    with (
        mock.patch.object(join, "find_alive", alive),
        pytest.raises(FailedPrecondition, match=r"answers at 10\.0\.0\.1:2377"),
    ):
        await bootstrap.require_cluster_lost(saved(world))
    alive.assert_awaited_once_with(["10.0.0.1:2377"], ROOT.cert)


def test_only_a_restore_that_asks_for_it_is_a_rehearsal(world):
    assert not restored(world)[0].store.is_rehearsal
    assert restored(world, is_rehearsal=True)[0].store.is_rehearsal


def test_no_join_token_and_no_client_of_the_real_cluster_opens_its_rehearsal(world):
    """A machine or a deployment with a wrong address would not notice: the CA is the same."""
    client = ApiClient(
        name="ci", serial="1f", created_at=START, expires_at=LATER, roots=("r",), stacks=("shop",)
    )
    cluster = replace(CLUSTER, api_clients=(client,))
    world.ok(PutCluster(cluster=cluster, expect=world.store.cluster.version))
    rehearsal = restored(world, is_rehearsal=True)[0].store.cluster
    assert rehearsal.tokens.worker != CLUSTER.tokens.worker
    assert rehearsal.tokens.manager != CLUSTER.tokens.manager
    [kept] = rehearsal.api_clients
    assert kept.serial != client.serial
    assert replace(kept, serial=client.serial) == client


def test_a_restored_cluster_takes_no_address_that_its_machine_relies_on(world):
    _, node = restored(world, subnets=("100.64.0.0/24",))
    assert node.number == 256
    world.ok(PutNetwork(network=a_network("shop", subnet="10.5.0.0/24")))
    bootstrap.require_networks_fit(saved(world), ("10.5.0.0/16",))
    with pytest.raises(FailedPrecondition, match="network shop"):
        bootstrap.require_networks_fit(saved(world), ("10.5.0.1/32",))
