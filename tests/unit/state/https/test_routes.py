"""The state machine gives each host name and path to one service."""

import pytest
from msgspec.structs import replace
from swarmlet.control import forwarding
from swarmlet.control.problems.services import service_problems
from swarmlet.errors import FailedPrecondition
from swarmlet.model.https.routes import MAX_CLUSTER_NAMES, RouteRecord
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import EndpointSpec, PortConfig, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.state import formats, snapshot
from swarmlet.state.commands import DeleteService, PutSecret, PutService, Refusal, decode, encode
from swarmlet.state.fsm import apply
from swarmlet.state.https.routes import resolve_routes
from swarmlet.state.secrets import referencing_services

from tests.fakes.routes import route_labels, routed, routing_world
from tests.fakes.world import World, a_network, a_secret, a_service, result_of

SHOP = "shop.example.com"


def refusal_of(world, service):
    old = world.store.service(service.id)
    (refusal,) = world.do(PutService(service=service, expect=old.version if old else 0))
    assert refusal is not None
    assert world.store.service(service.id) == old
    return refusal.message


def test_routed_service_joins_the_ingress_network_and_reaches_every_node():
    world = routing_world()
    world.service(routed("web", SHOP, path="/api/", protocol="h2c"))
    record = forwarding.find_record(world.store, "web")
    assert record.routes == (RouteRecord(hosts=(SHOP,), port=8080, path="/api", h2c=True),)
    assert [a.network_id for a in record.attachments] == [world.store.ingress_networks()[0].id]
    assert forwarding.topics(world.store, record) == (forwarding.PUBLISHED,)


@pytest.mark.parametrize(
    ("replicas", "labels", "stopped"),
    [
        (0, {}, True),
        (1, {}, False),
        (None, {}, False),
        (0, {"swarmlet.scale.min": "0", "swarmlet.scale.max": "2"}, False),
    ],
)
def test_forwarding_record_is_marked_stopped_only_if_no_request_can_start_a_task(
    replicas, labels, stopped
):
    world = routing_world()
    world.service(a_service(replicas=replicas, labels=route_labels(SHOP) | labels))
    assert forwarding.find_record(world.store, "web").stopped is stopped


@pytest.mark.parametrize(
    "other",
    [routed("api", "SHOP.example.com."), routed("api", "a.example.com", redirect_from=SHOP)],
)
def test_conflict_names_both_services(other):
    world = routing_world()
    world.service(routed("web", SHOP))
    assert refusal_of(world, other).startswith(
        f"service name-api cannot have the route {SHOP}: it is used by service name-web"
    )


def test_services_share_a_host_on_different_paths_if_they_agree_on_tls():
    world = routing_world()
    world.service(routed("web", SHOP))
    world.service(routed("api", SHOP, path="/api"))
    message = refusal_of(world, routed("docs", SHOP, path="/docs", tls="off"))
    assert f"{SHOP} is used by service name-web with tls auto" in message


def test_host_name_is_free_after_its_service_is_removed_or_changed():
    world = routing_world()
    world.service(routed("web", SHOP))
    world.service(routed("web", "new.example.com"))
    world.service(routed("api", SHOP))
    world.ok(DeleteService(id="api"))
    assert list(world.store.routes.hosts()) == ["new.example.com"]
    assert world.store.routes.name_count == 1


@pytest.mark.parametrize("mode", ["ingress", "host"])
@pytest.mark.parametrize("number", [80, 443])
def test_routes_and_published_web_ports_exclude_each_other(mode, number):
    port = PortConfig(target_port=80, published_port=number, publish_mode=mode)
    traefik = a_service("traefik", ports=(port,))
    world = routing_world()
    world.service(traefik)
    assert "used by service name-traefik" in refusal_of(world, routed("web", SHOP))
    world.ok(DeleteService(id="traefik"))
    world.service(routed("web", SHOP))
    assert "used by service name-web" in refusal_of(world, traefik)
    world.service(a_service("quic", ports=(replace(port, protocol="udp"),)))


def test_service_exchanges_its_published_port_for_a_route_in_one_update():
    world = routing_world()
    published = a_service(ports=(PortConfig(target_port=8080, published_port=80),))
    world.service(published)
    world.service(routed("web", SHOP))
    world.service(published)
    assert not world.store.routes


def test_names_keep_their_owners_through_a_snapshot():
    world = routing_world()
    world.service(routed("web", SHOP, redirect_from="www.example.com"))
    world.store = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    assert "used by service name-web" in refusal_of(world, routed("api", "www.example.com"))
    assert world.store.routes.name_count == 2


def test_cluster_has_a_limit_of_names():
    world = routing_world()
    for service in range(MAX_CLUSTER_NAMES // 100):
        world.service(routed(f"s{service}", ",".join(f"n{n}.s{service}.test" for n in range(100))))
    assert f"the limit is {MAX_CLUSTER_NAMES}" in refusal_of(world, routed("web", SHOP))
    world.service(routed("s0", ",".join(f"other{n}.test" for n in range(100))))


def test_adding_and_removing_a_route_restarts_no_task():
    world = routing_world()
    world.networks(a_network("back"))
    world.service(a_service(networks=("back",)))
    world.run()
    tasks = world.running()
    for labels in (route_labels(SHOP), {}):
        world.update(a_service(networks=("back",), labels=labels))
        world.run()
        assert world.running() == tasks


def test_service_without_a_network_gets_one_by_a_rolling_update_and_keeps_it():
    world = routing_world()
    world.service(a_service())
    world.run()
    world.update(a_service(labels=route_labels(SHOP)))
    assert world.found().update_status.state is UpdateState.UPDATING
    assert world.finish().state is UpdateState.COMPLETED
    tasks = world.running()
    assert [bool(task.attachments[0].address) for task in tasks] == [True] * 3
    world.update(a_service())
    world.run()
    assert world.running() == tasks
    world.update(a_service(image="app:2"))
    assert world.found().attachments == ()


def an_upgraded_world(*services):
    world = routing_world()
    world.store.format = formats.V0_2
    for service in services:
        batch = decode(encode([PutService(service=service, expect=0)], world.now, formats.V0_2))
        assert apply(world.store, batch, world.store.index + 1) == [None]
    world.history_limit(5)
    return world


def test_labels_of_an_older_version_take_effect_at_the_next_update():
    world = an_upgraded_world(routed("web", SHOP))
    assert (list(world.store.routes), world.found().attachments) == ([], ())
    world.update(routed("web", SHOP))
    assert list(world.store.routes) == ["web"]


@pytest.mark.parametrize("hosts", [SHOP, "not a valid name!"])
def test_unusable_labels_of_an_older_version_block_no_update(hosts):
    world = an_upgraded_world(routed("web", SHOP), routed("api", hosts))
    world.update(routed("web", SHOP))
    world.update(a_service("api", image="app:2", labels=route_labels(hosts)))
    assert list(world.store.routes) == ["web"]


def test_service_without_an_ingress_network_is_refused():
    assert "no ingress network, which routes need" in refusal_of(World(), routed("web", SHOP))


def test_automatic_rollback_keeps_the_present_routes_if_an_old_name_was_taken():
    world = routing_world()
    world.fates = {"bad": TaskState.FAILED}
    policy = UpdateConfig(parallelism=1, failure_action="rollback")
    world.service(a_service(labels=route_labels(SHOP), update=policy))
    world.run()
    world.update(a_service(image="bad", labels=route_labels("new.test"), update=policy))
    world.service(routed("api", SHOP))
    assert world.finish().state is UpdateState.ROLLBACK_COMPLETED
    assert {task.spec.container.image for task in world.running()} == {"app:1"}
    assert world.store.routes.of("web")[0].hosts == ("new.test",)
    assert "its routes were not rolled back" in world.store.history("web")[-1].reason


@pytest.mark.parametrize("before", [{}, route_labels(SHOP, port="80")])
def test_canary_release_is_refused_if_its_route_needs_other_ports_or_networks(before):
    world = routing_world()
    world.service(a_service(labels=before))
    world.run()
    labels = route_labels(SHOP) | {"swarmlet.update.steps": "10%:1m,100%"}
    with pytest.raises(FailedPrecondition, match="need the same ports and networks"):
        world.update(a_service(image="app:2", labels=labels))


@pytest.mark.parametrize(("level", "is_refused"), [(formats.V0_3, False), (formats.V0_4, True)])
def test_service_that_has_lost_one_name_cannot_publish_port_80_beside_the_other(level, is_refused):
    world = routing_world()
    world.service(routed("web", f"{SHOP},lost.example.com"))
    world.store.put_routes("web", (RouteRecord(hosts=(SHOP,), port=8080),))
    web = world.found()
    endpoint = EndpointSpec(ports=(PortConfig(target_port=8080, published_port=80),))
    changed = replace(web, spec=replace(web.spec, endpoint_spec=endpoint))
    world.store.effective_format = level
    assert isinstance(resolve_routes(world.store, changed, web), Refusal) is is_refused


@pytest.mark.parametrize(("level", "is_refused"), [(formats.V0_3, True), (formats.V0_4, False)])
def test_public_wildcard_is_refused_as_long_as_an_older_manager_refuses_it(level, is_refused):
    world = routing_world()
    world.store.effective_format = level
    routes = resolve_routes(world.store, routed("web", "*.example.com"), None)
    assert isinstance(routes, Refusal) is is_refused


def ports_for_older_nodes(world, *service_ids):
    """A node of 0.3.0 serves exactly the routes whose ``port`` is not 0."""
    return [r.port for i in service_ids for r in forwarding.find_record(world.store, i).routes]


def test_older_nodes_serve_no_route_that_shares_a_host_or_service_with_a_guarded_route():
    world = routing_world()
    for name, host in (("web", SHOP), ("any", "*.example.com"), ("other", "other.example.com")):
        world.service(routed(name, host))
    second = {"swarmlet.http.2.hosts": "open.test", "swarmlet.http.2.port": "1"}
    world.service(a_service("admin", labels=route_labels(SHOP, path="/a", allow="::1") | second))
    assert ports_for_older_nodes(world, "admin", "web", "any", "other") == [0, 0, 0, 0, 8080]
    assert [r.guarded_port for r in forwarding.find_record(world.store, "admin").routes] == [
        8080,
        1,
    ]
    world.do(DeleteService(id="admin"))
    assert ports_for_older_nodes(world, "web", "any") == [8080, 8080]


def test_nodes_get_only_password_digests_and_the_secret_counts_as_in_use():
    world = routing_world()
    world.service(routed("web", SHOP, password="secret:users"))
    assert forwarding.find_record(world.store, "web").routes[0].passwords == ()
    world.do(PutSecret(secret=a_secret("users", data=b"ann:sesame"), expect=0))
    record = forwarding.find_record(world.store, "web")
    assert len(record.routes[0].passwords) == 1
    assert "sesame" not in repr(record)
    assert referencing_services(world.store, "secret", "id-users") == ["name-web"]


@pytest.mark.parametrize("allow", ["::1", "malformed"])
def test_format_of_0_3_stores_a_route_without_its_options(allow):
    world, service = routing_world(), routed("web", SHOP, allow=allow)
    world.store.effective_format = formats.V0_3
    routes = resolve_routes(world.store, service, None)
    assert routes == (RouteRecord(hosts=(SHOP,), port=8080),)


def stored_by_0_3(*services):
    world = routing_world()
    world.store.format = formats.V0_3
    world.ok_in_format(
        formats.V0_3, *(PutService(service=service, expect=0) for service in services)
    )
    return world


def open_routes(world):
    found = result_of(service_problems(world.store, world.store.service("web"), world.now))
    return [p.reason for p in found if p.headline == "a route of service name-web is open"]


def test_a_guard_that_0_3_ignored_is_a_problem_until_the_upgrade_enforces_it():
    world = stored_by_0_3(routed("web", SHOP, allow="::1"), routed("plain", "b.test"))
    (reason,) = open_routes(world)
    assert "open without their guards: a manager runs an older release" in reason
    plain = world.store.service("plain")
    world.do()
    assert world.store.routes.of("web")[0].guards == {"swarmlet.http.allow": "::1"}
    assert ports_for_older_nodes(world, "web", "plain") == [0, 8080]
    assert (open_routes(world), world.store.service("plain")) == ([], plain)


@pytest.mark.parametrize("labels", [{"allow": "nonsense"}, {"allow": "::1", "hsts": "nonsense"}])
def test_a_route_of_0_3_with_a_malformed_option_stays_listed_as_unguarded(labels):
    world = stored_by_0_3(routed("web", SHOP, **labels))
    world.do()
    (reason,) = open_routes(world)
    assert "nonsense" in reason


def test_a_guarded_route_that_is_not_served_is_not_listed_as_unguarded():
    world = routing_world()
    world.service(a_service(labels=route_labels(SHOP, maintenance="false") | ADMIN))
    world.store.put_routes("web", world.store.routes.of("web")[:1])
    assert open_routes(world) == []


ADMIN = route_labels(SHOP, number=2, path="/admin", port="9000", allow="::1")
API = route_labels(SHOP, number=2, path="/api", port="81")


@pytest.mark.parametrize(
    ("before", "failed", "after"),
    [
        (route_labels(SHOP), route_labels(SHOP, port="90", allow="::1"), {f"{SHOP}:8080": "::1"}),
        (
            route_labels(SHOP, allow="::/0"),
            route_labels(SHOP, allow="::1"),
            {f"{SHOP}:8080": "::1"},
        ),
        (route_labels(SHOP, allow="::1"), route_labels(SHOP), {f"{SHOP}:8080": "::1"}),
        (route_labels(SHOP), route_labels("new.test", allow="::1"), {f"{SHOP}:8080": None}),
        (
            route_labels(SHOP, redirect_from="www.test"),
            route_labels(SHOP) | ADMIN,
            {f"{SHOP}:8080": None, f"{SHOP}/admin:8080": "::1"},
        ),
        (
            route_labels(SHOP) | API,
            route_labels(SHOP, allow="::1"),
            {f"{SHOP}:8080": "::1", f"{SHOP}/api:81": "::1"},
        ),
        (
            route_labels("*.test"),
            route_labels("a.test", allow="::1"),
            {"*.test:8080": None, "a.test:8080": "::1"},
        ),
    ],
)
def test_automatic_rollback_keeps_the_route_guards_of_both_versions(before, failed, after):
    world = routing_world()
    world.fates = {"bad": TaskState.FAILED}
    policy = UpdateConfig(parallelism=1, failure_action="rollback")
    world.service(a_service(labels=before, update=policy))
    world.run()
    world.update(a_service(image="bad", labels=failed, update=policy))
    assert world.finish().state is UpdateState.ROLLBACK_COMPLETED
    routes = world.store.routes.of("web")
    allowed = {
        f"{r.hosts[0]}{r.path}:{r.port}": r.guards.get("swarmlet.http.allow") for r in routes
    }
    assert allowed == after
