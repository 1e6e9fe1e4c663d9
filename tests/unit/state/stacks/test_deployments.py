"""Which writes become versions of a stack, and how long these are kept."""

import pytest
from msgspec.structs import replace
from swarmlet.model.stacks import Deployment
from swarmlet.state import fsm
from swarmlet.state.commands import BeginDeployment, PutService, decode, encode
from swarmlet.state.snapshot import restore_store, snapshot_store
from swarmlet.state.stacks import deployments

from tests.fakes.stacks import ANN, StackWorld, member


@pytest.fixture
def world():
    return StackWorld()


def changed(world: StackWorld) -> list[list[str]]:
    return [list(deployment.changes) for deployment in world.history]


def test_writes_of_one_client_process_form_one_stack_version(world):
    for process, names in enumerate((("web", "worker"), ("web",), ("worker",))):
        for name in names:
            world.write(member(name, f"app:{process}"), author=replace(ANN, process=process))
    assert changed(world) == [["web", "worker"], ["web"], ["worker"]]


def test_long_running_client_creates_a_stack_version_for_each_round_of_writes(world):
    world.write(member("web"))
    world.write(member("web", "app:2"))
    world.pass_time(31)
    world.write(member("worker"))
    assert changed(world) == [["web"], ["web"], ["worker"]]


def test_scaling_and_swarmlet_labels_create_no_stack_version(world):
    world.deploy(member("web"))
    world.write(member("web", replicas=5, labels={"swarmlet.scale.paused": "true"}))
    assert len(world.history) == 1
    world.write(member("web", replicas=5, labels={"traefik.enable": "true"}))
    assert len(world.history) == 2


def test_a_deployment_that_changes_nothing_is_kept_only_after_a_failure(world):
    world.deploy(member("web"), member("migrate", "done:1", job=True))
    world.deploy(member("web"), member("migrate", "done:1", job=True))
    assert world.states() == ["succeeded"]
    world.deploy(member("web"), member("db", "bad"))
    world.fates = {}
    world.deploy(member("web"), member("db", "bad"))
    assert world.states() == ["succeeded", "failed", "succeeded"]


def test_stack_from_an_earlier_format_can_be_rolled_back_after_its_first_deployment(world):
    old = decode(encode((PutService(service=member("web"), expect=0, author=ANN),), world.now, 6))
    fsm.apply(world.store, old, world.store.index + 1)
    assert not world.history
    world.deploy(member("web", "app:2"))
    assert world.states() == ["unrecorded", "succeeded"]
    world.roll_back_stack()
    assert world.images() == {"web": "app:1"}


def test_a_log_entry_of_an_older_format_creates_no_stack_deployment(world):
    command = BeginDeployment(stack="shop", deployment=Deployment(id="a"))
    assert fsm.apply(world.store, decode(encode((command,), world.now, 6)), 9) != [None]


def test_stack_history_is_deleted_soon_after_its_last_service(world):
    world.deploy(member("web"))
    world.remove("web")
    world.tick(40)
    assert not world.store.deployments


def test_a_client_that_prunes_all_services_before_it_creates_others_keeps_the_history(world):
    world.deploy(member("web"))
    world.remove("web")
    world.tick(5)
    world.write(member("app"))
    assert changed(world) == [["web"], ["web", "app"]]


def test_a_new_stack_of_the_same_name_has_a_history_of_its_own(world):
    world.deploy(member("web"))
    world.remove("web")
    world.deploy(member("app"))
    assert changed(world) == [["app"]]


def test_a_rollback_keeps_the_versions_that_it_undoes(world, monkeypatch):
    for number in range(6):
        world.deploy(member("web", f"app:{number}"))
    monkeypatch.setattr(deployments, "SPEC_BYTES", 1)
    world.roll_back_stack(2)
    assert world.images() == {"web": "app:1"}


@pytest.mark.parametrize("atomic", [False, True])
def test_a_late_write_is_refused_if_a_later_deployment_is_atomic_or_has_its_service(world, atomic):
    earlier = world.begin("web")
    world.send(member("web", "app:3"), atomic=atomic)
    assert world.write(member("web", "app:2"), earlier) is not None
    assert (world.write(member("worker", "app:2"), earlier) is not None) == atomic


def test_stack_history_is_limited_by_count_and_size_but_keeps_the_last_versions(world):
    for number in range(30):
        world.send(member("web", f"app:{number}"))
    assert [deployment.number for deployment in world.history] == list(range(10, 31))
    for letter in "abcd":
        world.send(member("web", labels={"large": letter * deployments.SPEC_BYTES}))
    assert [deployment.number for deployment in world.history] == [32, 33, 34]


def test_snapshot_contains_the_stack_history(world):
    world.deploy(member("web"))
    world.send(member("web", "app:2"), atomic=True)
    assert restore_store(snapshot_store(world.store)()).deployments == world.store.deployments


def test_failed_atomic_deployments_do_not_push_the_good_version_out(world):
    world.deploy(member("web"))
    for _ in range(12):
        world.deploy(member("web", "bad"), atomic=True)
    assert world.history[0].number == 1
