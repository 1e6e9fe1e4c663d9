"""Host names move between the services of a stack, in deployments and in rollbacks."""

import pytest
from msgspec.structs import replace
from swarmlet.control.stacks import rollback
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.https.routes import declared_routes
from swarmlet.model.specs import PortConfig

from tests.fakes.routes import route_labels, routed
from tests.fakes.stacks import StackWorld, member
from tests.fakes.world import a_network


@pytest.fixture
def world():
    world = StackWorld()
    world.networks(a_network("ingress"))
    return world


def serving(name, hosts, image="app:1", **settings):
    return member(name, image, labels=route_labels(hosts, **settings))


def owners(world):
    routes = world.store.routes
    return {
        host + path: world.found(owner).spec.name
        for host in routes.hosts()
        for path, (owner, _) in routes.of_host(host).items()
    }


def assert_routes_follow_labels(world):
    for service in world.store.services():
        assert world.store.routes.of(service.id) == declared_routes(service.spec)


def test_deployment_swaps_two_host_names_and_a_rollback_swaps_them_back(world):
    world.deploy(serving("web", "a.test"), serving("api", "b.test"))
    world.deploy(serving("web", "b.test"), serving("api", "a.test"))
    assert owners(world) == {"a.test": "api", "b.test": "web"}
    world.roll_back_stack()
    assert owners(world) == {"a.test": "web", "b.test": "api"}
    assert world.states()[-1] == "succeeded"


def test_host_name_that_moves_between_services_is_never_without_a_route(world):
    world.deploy(serving("web", "a.test,b.test"), member("api"))
    deployment = world.begin("web", "api")
    assert world.write(serving("api", "b.test"), deployment) is None
    assert owners(world) == {"a.test": "web", "b.test": "api"}


def test_old_name_is_served_until_another_service_takes_it_or_all_are_written(world):
    world.deploy(serving("web", "a.test,gone.test"), serving("api", "b.test"))
    deployment = world.begin("web", "api")
    assert world.write(serving("web", "b.test"), deployment) is None
    assert owners(world) == dict.fromkeys(("a.test", "b.test", "gone.test"), "web")
    assert world.write(serving("api", "a.test"), deployment) is None
    assert owners(world) == {"a.test": "api", "b.test": "web", "gone.test": "web"}
    world.tell(deployment, DeploymentState.CONVERGING)
    assert_routes_follow_labels(world)


def test_deployment_changes_the_tls_of_a_shared_name(world):
    def stack(tls):
        return serving("web", "a.test,b.test", tls=tls), serving(
            "api", "a.test", path="/v", tls=tls
        )

    world.deploy(*stack("auto"))
    web, api = stack("off")
    deployment = world.begin("web", "api")
    assert world.write(api, deployment) is None
    assert [route.tls for _, route in world.store.routes.of_host("a.test").values()] == ["off"] * 2
    assert world.store.routes.tls_of("b.test") == "auto"
    assert world.write(web, deployment) is None
    assert_routes_follow_labels(world)


def test_failed_atomic_deployment_returns_the_name_of_a_service_that_it_never_wrote(world):
    world.deploy(serving("web", "a.test"))
    world.send(serving("renamed", "a.test", "bad"), atomic=True)
    assert owners(world) == {"a.test": "renamed"}
    world.conclude()
    assert owners(world) == {"a.test": "web"}


def test_service_that_lost_a_host_name_to_another_can_still_be_scaled(world):
    world.deploy(serving("web", "a.test,b.test"))
    world.send(serving("api", "b.test"))
    web = serving("web", "a.test,b.test")
    assert world.write(replace(web, spec=web.spec.with_replicas(5))) is None
    assert owners(world) == {"a.test": "web", "b.test": "api"}


def test_service_that_lost_a_host_name_gets_it_back_even_after_an_update(world):
    world.deploy(serving("web", "a.test"))
    world.send(serving("api", "a.test"))
    assert world.write(serving("web", "a.test", "app:2")) is None
    world.remove("api")
    assert owners(world) == {"a.test": "web"}


def test_deployment_takes_no_name_from_another_stack_or_from_a_service_that_it_wrote(world):
    world.service(routed("outside", "other.test"))
    world.deploy(serving("web", "a.test"))
    assert "used by service web" in world.write(serving("api", "a.test")).message
    deployment = world.begin("web", "api")
    assert "name-outside" in world.write(serving("api", "other.test"), deployment).message
    assert world.write(serving("web", "a.test", "app:2"), deployment) is None
    assert "used by service web" in world.write(serving("api", "a.test"), deployment).message


def test_rollback_is_refused_as_a_whole_if_a_name_was_taken_meanwhile(world):
    world.deploy(serving("web", "a.test"))
    world.deploy(serving("web", "b.test"))
    world.service(routed("outside", "a.test"))
    steps = rollback.plan(world.store, "shop", world.history, 1, automatic=False)
    (obstacle,) = rollback.obstacles(world.store, "shop", steps, world.now)
    assert "a.test: it is used by service name-outside" in obstacle.reason


def test_stack_rolls_back_and_forth_between_routes_and_a_proxy_that_publishes_port_80(world):
    traefik = member("proxy", ports=(PortConfig(target_port=80, published_port=80),))
    world.deploy(traefik, member("web"))
    deployment = world.begin("web")
    world.remove("proxy", deployment)
    assert world.write(serving("web", "a.test"), deployment) is None
    world.roll_back_stack(1)
    assert (world.states()[-1], owners(world)) == ("succeeded", {})
    world.roll_back_stack(2)
    assert (world.states()[-1], owners(world)) == ("succeeded", {"a.test": "web"})


@pytest.mark.parametrize("failing", ["web", "other"])
@pytest.mark.parametrize("guard", [{"allow": "::1"}, {"maintenance": "true"}])
def test_failed_atomic_deployment_leaves_its_guards_in_place(world, failing, guard):
    world.deploy(serving("web", "a.test"), member("other"))
    images = {"web": "app:2", "other": "app:2", failing: "bad"}
    web = serving("web", "a.test", images["web"], **guard)
    world.deploy(web, member("other", images["other"]), atomic=True)
    assert (world.states()[-1], set(world.images().values())) == ("succeeded", {"app:1"})
    assert world.store.routes.of("web") == declared_routes(web.spec)


def test_rollback_by_hand_removes_a_guard(world):
    world.deploy(serving("web", "a.test"))
    world.deploy(serving("web", "a.test", allow="::1"))
    world.roll_back_stack()
    assert not world.store.routes.of("web")[0].guards
