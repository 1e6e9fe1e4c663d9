"""Which services a stack rollback changes, and which settings it leaves alone."""

import base64
import json

import pytest
from msgspec.structs import replace
from swarmlet.control.images.store import image_users
from swarmlet.control.stacks import rollback
from swarmlet.control.stacks.rollback_target import default_target
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.model.objects import StoredImage
from swarmlet.model.specs import Placement, Platform, PortConfig, UpdateConfig
from swarmlet.state.commands import DeleteNetwork, DeleteSecret, PutImage, PutService
from swarmlet.state.stacks.deployments import earlier_networks

from tests.fakes.scaling import scale_labels
from tests.fakes.stacks import StackWorld, member
from tests.fakes.world import LINUX, a_network, a_node, a_secret

HTTP = (PortConfig(target_port=80, published_port=8080),)


@pytest.fixture
def world():
    return StackWorld()


def obstacles(world: StackWorld, target: int) -> list[str]:
    steps = rollback.plan(world.store, "shop", world.history, target, automatic=False)
    return list(map(str, rollback.obstacles(world.store, "shop", steps, world.now)))


def test_a_stack_rollback_restores_the_services_of_any_earlier_version(world):
    world.deploy(member("web"), member("old"))
    world.deploy(member("web", "app:2"), member("new"), prune=("old",))
    world.deploy(member("web", "app:3"), member("new", "app:3"))
    world.roll_back_stack(1)
    assert world.images() == {"web": "app:1", "old": "app:1"}
    assert world.running_images("old") == ["app:1"] * 2
    world.roll_back_stack(2)
    assert world.images() == {"web": "app:2", "new": "app:1"}
    assert world.states() == ["succeeded"] * 5


def test_the_default_rollback_target_is_the_last_earlier_version_that_succeeded(world):
    world.deploy(member("web"))
    with pytest.raises(FailedPrecondition, match="no earlier version"):
        default_target(world.store, "shop")
    world.deploy(member("web", "bad"))
    world.deploy(member("web", "worse"))
    assert default_target(world.store, "shop") == 1


def test_a_stack_whose_versions_have_all_failed_has_no_default_rollback_target(world):
    world.deploy(member("web", "bad"))
    world.deploy(member("web", "worse"))
    with pytest.raises(FailedPrecondition, match="no earlier version that succeeded"):
        default_target(world.store, "shop")


def test_a_version_that_is_not_in_the_history_is_no_rollback_target(world):
    world.deploy(member("web"))
    rollback.require_version(world.store, "shop", 1)
    with pytest.raises(NotFound, match="version 2 of stack shop is not in its history"):
        rollback.require_version(world.store, "shop", 2)


def test_after_an_automatic_rollback_the_default_target_is_the_restored_version(world):
    world.deploy(member("web"))
    world.deploy(member("web", "app:2"))
    world.deploy(member("web", "bad"), atomic=True)
    assert default_target(world.store, "shop") == 2


def test_a_rollback_removes_a_new_service_only_after_the_others_are_restored(world):
    world.deploy(member("web"))
    world.deploy(member("web", "app:2"), member("cache"))
    world.start_rollback()
    while "cache" in world.images():
        assert world.store.index < 500
        world.tick()
    assert world.running_images("web") == ["app:1"] * 2


def test_a_start_first_service_keeps_all_replicas_during_a_rollback(world):
    update = UpdateConfig(parallelism=1, order="start-first")
    steps = {"swarmlet.update.steps": "50%:manual,100%"}
    world.deploy(member("web", update=update, labels=steps))
    world.deploy(member("web", "app:2", update=update))
    world.start_rollback()
    for _ in range(30):
        world.tick()
        assert len(world.running()) >= 2
    assert world.running_images("web") == ["app:1"] * 2
    assert world.named("web").spec == member("web", update=update, labels=steps).spec


def test_a_rollback_returns_a_published_port_to_its_earlier_service(world):
    world.networks(a_network("ingress"))
    world.deploy(member("a", ports=HTTP), member("b"))
    world.deploy(member("a"), member("b", ports=HTTP))
    ident = world.begin("a", "c")
    world.remove("b", ident)
    world.write(member("c", ports=HTTP), ident)
    assert obstacles(world, 1) == []
    world.roll_back_stack(1)
    assert world.states()[-1] == "succeeded"
    assert world.store.publisher(("tcp", 8080)) == world.named("a")


def test_a_port_of_another_stack_stops_a_rollback_before_any_change(world):
    world.networks(a_network("ingress"))
    world.deploy(member("a"), member("web", ports=HTTP))
    world.deploy(member("a", "app:2"), member("web", "app:2"))
    other = member("other", ports=HTTP)
    world.write(replace(other, spec=replace(other.spec, labels={})))
    assert "8080" in obstacles(world, 1)[0]
    world.roll_back_stack()
    assert world.states()[-1] == "failed"
    assert world.images()["a"] == "app:2"


def test_a_removed_secret_blocks_a_rollback_until_it_is_recreated(world):
    world.secrets(a_secret("one"), a_secret("two"))
    world.deploy(member("web", secrets=("one",)))
    world.deploy(member("web", secrets=("two",)))
    world.ok(DeleteSecret(id="id-one"))
    assert obstacles(world, 1) == [
        "web: the secret one was removed; create it again under this name"
    ]
    world.secrets(replace(a_secret("one"), id="again"))
    world.roll_back_stack()
    assert world.named("web").spec.task_template.container.secrets[0].secret_id == "again"


def test_an_image_that_no_node_can_run_any_more_stops_a_rollback(world):
    world.deploy(member("web", placement=Placement(platforms=(LINUX,))))
    world.deploy(member("web", "app:2"))
    world.nodes(a_node("n1", platform=Platform(architecture="aarch64", os="linux")))
    assert "no node can run service web" in obstacles(world, 1)[0]


def test_no_job_runs_because_of_a_rollback(world):
    world.deploy(member("migrate", "done:1", job=True), member("seed", "done:1", job=True))
    world.deploy(member("migrate", "done:2", job=True), member("web"), prune=("seed",))
    tasks = {task.id for task in world.store.tasks_of_service("migrate")}
    world.roll_back_stack()
    assert world.images() == {"migrate": "done:1"}
    assert {task.id for task in world.store.tasks_of_service("migrate")} == tasks


def test_a_rollback_restores_a_scheduled_job_without_running_it(world):
    nightly = {"swarmlet.schedule": "@daily"}
    world.deploy(member("backup", "done:1", job=True, labels=nightly))
    world.deploy(member("backup", "done:2", job=True, labels=nightly))
    world.roll_back_stack()
    assert world.images() == {"backup": "done:1"}
    assert not world.store.tasks_of_service("backup")


def test_a_rollback_keeps_manual_scaling_unless_the_deployment_changed_the_replicas(world):
    world.deploy(member("web"), member("worker"))
    world.deploy(member("web", "app:2"), member("worker", "app:2", replicas=3))
    world.write(member("web", "app:2", replicas=5))
    world.write(member("worker", "app:2", replicas=5))
    world.roll_back_stack()
    assert (len(world.running("web")), len(world.running("worker"))) == (5, 2)
    assert world.images() == {"web": "app:1", "worker": "app:1"}


def test_the_image_of_a_pruned_service_is_kept_for_a_stack_rollback(world):
    digest = f"sha256:{'1' * 64}"
    image = StoredImage(id=f"app@{digest}", blobs={})
    world.ok(PutImage(image=image))
    world.deploy(member("web"), member("old", f"app@{digest}"))
    world.deploy(member("web"), prune=("old",))
    assert (image.id, "old") in image_users(world.store)


def test_a_rollback_removes_a_new_schedule_without_running_the_job(world):
    world.deploy(member("once", "done:1", job=True))
    world.deploy(member("once", "done:2", job=True, labels={"swarmlet.schedule": "@every 20s"}))
    world.roll_back_stack()
    tasks = {task.id for task in world.store.tasks_of_service("once")}
    world.tick(60)
    assert {task.id for task in world.store.tasks_of_service("once")} <= tasks


def test_a_rollback_to_a_spec_without_autoscaling_restores_the_replicas_of_a_sleeping_service(
    world,
):
    sleeps = scale_labels(min=0, max=2, query="up") | {"swarmlet.prometheus": "http://a"}
    world.deploy(member("web"))
    world.deploy(member("web", labels=sleeps))
    world.write(member("web", labels=sleeps, replicas=0))
    world.roll_back_stack()
    assert len(world.running()) == 2


def test_a_rollback_keeps_a_manually_set_update_order(world):
    update = UpdateConfig(order="start-first")
    world.deploy(member("web"))
    world.deploy(member("web", "app:2"))
    world.write(member("web", "app:2", update=update))
    world.roll_back_stack()
    assert world.named("web").spec == member("web", update=update).spec


@pytest.mark.parametrize(("image", "login"), [("acme/app:2", "new"), ("other/app:2", "old")])
def test_a_rollback_uses_a_newer_registry_login_only_for_the_same_repository(world, image, login):
    def auth(user: str) -> str:
        return base64.urlsafe_b64encode(json.dumps({"username": user}).encode()).decode()

    world.write(replace(member("web", "acme/app:1"), registry_auth=auth("old")))
    world.conclude()
    world.deploy(member("web", image))
    web = world.named("web")
    world.ok(PutService(service=replace(web, registry_auth=auth("new")), expect=web.version))
    world.roll_back_stack()
    assert world.named("web").registry_auth == auth(login)


def test_a_removed_network_blocks_a_rollback_until_it_is_recreated(world):
    world.networks(a_network("old"))
    world.deploy(member("web", networks=("id-old",)))
    world.deploy(member("web"))
    assert earlier_networks(world.store) == {"id-old"}
    world.ok(DeleteNetwork(id="id-old"))
    assert obstacles(world, 1) == ["web: network old not found"]
    world.networks(replace(a_network("old"), id="again"))
    world.roll_back_stack()
    assert [place.network_id for place in world.named("web").attachments] == ["again"]


def test_the_rollback_of_a_start_first_update_is_start_first(world):
    world.deploy(member("web", replicas=1))
    world.deploy(member("web", "app:2", replicas=1, update=UpdateConfig(order="start-first")))
    world.start_rollback()
    for _ in range(20):
        world.tick()
        assert world.running()
    assert world.running_images("web") == ["app:1"]


def test_a_rollback_keeps_the_budget_of_the_version_that_it_undoes(world):
    budget = {"swarmlet.min-available": "majority", "swarmlet.budget": "voters"}
    world.deploy(*(member(name, replicas=1) for name in "abc"))
    world.deploy(*(member(name, "app:2", replicas=1, labels=budget) for name in "abc"))
    world.start_rollback()
    for _ in range(30):
        world.tick()
        world.settle()
        assert sum(task.serves for task in world.store.tasks()) >= 2
    assert [world.running_images(name) for name in "abc"] == [["app:1"]] * 3


def test_a_rollback_does_not_overwrite_a_service_outside_the_stack(world):
    world.deploy(member("web"), member("side"))
    world.deploy(member("web"), prune=("side",))
    other = member("side", "other:1")
    world.write(replace(other, id="other", spec=replace(other.spec, labels={})))
    assert obstacles(world, 1) == ["side: a service outside the stack has this name now"]
