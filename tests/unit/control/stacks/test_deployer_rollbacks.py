"""The leader's writes for a deployer's rollback or atomic deployment follow the stack's policy."""

import pytest
from msgspec.structs import replace
from swarmlet.control.access.confinement import needs_workers
from swarmlet.control.stacks import rollback
from swarmlet.control.stacks.supervisor import begin_rollback
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Service
from swarmlet.model.paths import NETWORK_VERSION
from swarmlet.model.stacks import Deployment
from swarmlet.state.commands import STALE, BeginDeployment

from tests.fakes.deployers import BLOG, grant, shop_spec, withdraw_all
from tests.fakes.stacks import ANN, StackWorld
from tests.fakes.world import a_network

PORT = {
    "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}]}
}


@pytest.fixture
def world():
    world = StackWorld()
    world.networks(a_network("ingress"))
    node = world.store.node("n1")
    description = replace(node.description, network_version=NETWORK_VERSION)
    world.nodes(replace(node, description=description))
    return world


def service(name="shop_web", image="app:1", **fields):
    return Service(id=name, spec=shop_spec(name, container={"Image": image}, **fields))


def start_rollback(world, target):
    steps = rollback.plan(world.store, "shop", world.history, target, automatic=False)
    how = {"ident": world.new_id(), "author": ANN, "by_deployer": True}
    world.ok(begin_rollback("shop", world.history, target, steps, **how))


def begin(world, **fields):
    deployment = Deployment(id=world.new_id(), author=ANN, by_deployer=True, **fields)
    world.ok(BeginDeployment(stack="shop", deployment=deployment))
    return deployment.id


def test_a_rollback_restores_the_spec_and_keeps_it_off_the_managers(world):
    world.deploy(service())
    world.deploy(service(image="app:2"))
    start_rollback(world, 1)
    world.conclude()
    assert (world.states()[-1], world.images()) == ("succeeded", {"shop_web": "app:1"})
    assert needs_workers(world.store, world.named("shop_web"))
    assert world.store.grants["shop"].confined == ("shop_web",)


def test_a_rollback_stops_when_a_grant_that_it_needs_is_withdrawn(world):
    world.ok(grant(world.store, "--port 8080"))
    world.deploy(service(**PORT))
    world.deploy(service(image="app:2"))
    start_rollback(world, 1)
    (decided,) = world.plan_supervisor.decide(world.store, {"shop"}, world.now).commands
    world.ok(withdraw_all(world.store))
    assert world.do(decided) == [STALE]
    world.conclude()
    assert (world.states()[-1], world.images()) == ("failed", {"shop_web": "app:2"})
    assert "--port 8080" in world.history[-1].message


def test_a_rollback_gives_a_job_no_earlier_spec_that_the_deployer_may_not_write(world):
    once = {"Mode": {"ReplicatedJob": {}}}
    host = {"Image": "done:1", "Mounts": [{"Type": "bind", "Source": "/srv", "Target": "/srv"}]}
    world.deploy(Service(id="shop_seed", spec=shop_spec("shop_seed", container=host, **once)))
    world.deploy(service("shop_seed", "done:2", **once))
    start_rollback(world, 1)
    world.conclude()
    assert (world.states()[-1], world.images()) == ("failed", {"shop_seed": "done:2"})


def test_a_failed_atomic_deployment_does_not_bring_back_an_admins_spec(world):
    """The automatic rollback also undoes the admin's deployment that was interrupted."""
    world.deploy(service(**PORT))
    world.send(service(image="app:2"))
    world.tell(begin(world, atomic=True), DeploymentState.FAILED)
    world.conclude()
    assert (world.states()[-1], world.images()) == ("failed", {"shop_web": "app:2"})


def test_a_rollback_does_not_return_a_service_to_another_stack(world):
    world.deploy(service("shop_db"))
    world.write(service("blog_web", labels=BLOG))
    world.deploy(service("blog_web"))
    start_rollback(world, 1)
    world.conclude()
    assert world.history[-1].message.startswith("blog_web: it would not belong to stack shop")


def test_a_rollback_does_not_take_back_a_service_that_an_admin_moves_away_meanwhile(world):
    world.deploy(service("shop_a"), service("shop_b"))
    world.deploy(service("shop_a", "app:2"), service("shop_b", "app:2"))
    start_rollback(world, 1)
    world.tick()
    world.service(service("shop_b", "app:2", labels=BLOG))
    world.conclude()
    assert (world.states()[-1], world.named("shop_b").spec.labels) == ("failed", BLOG)


def test_a_rollback_does_not_remove_a_service_that_an_admin_extends_meanwhile(world):
    world.deploy(service())
    world.deploy(service(), service("shop_new"))
    start_rollback(world, 1)
    world.tick()
    old = world.named("shop_new")
    world.service(replace(old, spec=service("shop_new", **PORT).spec))
    world.conclude()
    assert (world.states()[-1], len(world.images())) == ("failed", 2)


def test_a_deployment_does_not_prune_a_service_beyond_the_grants(world):
    world.deploy(service(), service("shop_proxy", **PORT))
    ident = begin(world, services=("shop_web",), obsolete=("shop_proxy",))
    world.tell(ident, DeploymentState.CONVERGING)
    world.conclude()
    assert (world.states()[-1], len(world.images())) == ("failed", 2)
