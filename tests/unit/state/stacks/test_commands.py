"""How deployments begin and end, which writes they record, and which routes they may move."""

import pytest
from msgspec.structs import replace
from swarmlet.model.deployment_states import DeploymentState as State
from swarmlet.model.objects import THE_CLUSTER, Release, UpdateStatus
from swarmlet.model.specs import PortConfig, decode_spec
from swarmlet.model.stacks import Deployment
from swarmlet.model.update_states import UpdateState
from swarmlet.state import formats
from swarmlet.state.commands import (
    BeginDeployment,
    DeleteDeployments,
    DeleteSecret,
    DeleteService,
    SetDeploymentState,
)
from swarmlet.state.https import routes as http_routes
from swarmlet.state.stacks import deployments

from tests.fakes.routes import route_labels, routed
from tests.fakes.stacks import ANN, member
from tests.fakes.world import a_network, a_secret, a_service
from tests.unit.state.checked import CheckedWorld, with_spec


@pytest.fixture
def world():
    world = CheckedWorld()
    world.networks(a_network("ingress"))
    return world


def begin(ident, **fields):
    return BeginDeployment(stack="shop", deployment=Deployment(id=ident, **fields))


def tell(ident, state, message=""):
    return SetDeploymentState(stack="shop", id=ident, state=state, message=message)


def write(world, service, deployment="", **fields):
    world.ok(world.put(service, **{"author": ANN, "deployment": deployment, **fields}))


def history(world):
    return world.store.deployments.get("shop", ())


# --- states ---------------------------------------------------------------------------------------


def test_deployment_commands_accept_the_latest_deployments_version_as_a_precondition(world):
    world.refusal(tell("first", State.FAILED))
    world.ok(replace(begin("first"), expect=0))
    for command in (begin("second"), tell("second", State.FAILED), DeleteDeployments(stack="shop")):
        version = history(world)[-1].version
        assert version == world.store.index
        world.ok(replace(command, expect=version))
    world.ok(DeleteDeployments(stack="shop", expect=0))
    assert "shop" not in world.store.deployments


def test_a_deployment_has_the_times_of_its_start_last_write_and_end(world):
    start = world.now
    world.ok(begin("first"))
    assert history(world)[-1].written_at == start
    write(world, member("web"), "first")
    world.ok(tell("first", State.CONVERGING))
    assert history(world)[-1].ended_at == 0
    world.ok(begin("second"))
    world.ok(tell("second", State.FAILED))
    times = [
        (d.started_at - start, d.written_at - start, d.ended_at - start) for d in history(world)
    ]
    assert times == [(0, 1, 3), (3, 3, 4)]


@pytest.mark.parametrize(
    ("state", "obsolete", "expected"),
    [
        (State.MONITORING, (), State.SUCCEEDED),
        (State.MONITORING, ("old",), State.SUPERSEDED),
        (State.CONVERGING, (), State.SUPERSEDED),
        (State.FAILED, (), State.FAILED),
    ],
)
def test_the_next_deployment_ends_an_open_one(world, state, obsolete, expected):
    world.ok(begin("first", obsolete=obsolete), tell("first", state), begin("second"))
    assert history(world)[0].state is expected


@pytest.mark.parametrize("atomic", [False, True])
def test_a_failure_is_announced_once_and_is_final_if_the_deployment_is_atomic(world, atomic):
    world.ok(begin("first", atomic=atomic, services=("missing", "web")))
    world.service(member("web"))
    world.ok(tell("first", State.CONVERGING), tell("first", State.FAILED, "no image"))
    assert world.notices == [("web", "version 1 of stack shop failed: no image", True)]
    world.do(tell("first", State.FAILED, "no image"), tell("first", State.SUCCEEDED))
    assert world.notices == []
    assert history(world)[-1].state is (State.FAILED if atomic else State.SUCCEEDED)


@pytest.mark.parametrize("later", [{"atomic": True}, {"returns_to": 1}])
@pytest.mark.parametrize(("message", "reason"), [("", "version 2 has begun"), ("why", "why")])
def test_a_write_for_an_ended_deployment_is_refused_with_the_reason_why_it_ended(
    world, later, message, reason
):
    world.ok(begin("first"), tell("first", State.FAILED, message), begin("second", **later))
    assert world.refusal(world.put(member("web"), deployment="first")).endswith(reason)


@pytest.mark.parametrize(
    ("limit", "value", "returns_to", "numbers"),
    [
        ("KEPT", 3, None, [3, 4, 5, 6]),
        ("KEPT", 3, 2, [2, 3, 4, 5, 6]),
        ("KEPT", 1, None, [4, 5, 6]),
        ("MAX_ENTRIES", 3, None, [3, 4, 5, 6]),
        ("SPEC_BYTES", 0, None, [1, 2, 3, 4, 5, 6]),
    ],
)
def test_a_history_is_cut_at_its_limits(world, monkeypatch, limit, value, returns_to, numbers):
    world.ok(*(begin(f"d{number}", author=ANN) for number in range(5)))
    monkeypatch.setattr(deployments, limit, value)
    world.ok(begin("last", returns_to=returns_to))
    assert [deployment.number for deployment in history(world)] == numbers


# --- writes ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gap", "count"),
    [(-1, 2), (0, 1), (deployments.SAME_DEPLOYMENT, 1), (deployments.SAME_DEPLOYMENT + 1, 2)],
)
def test_writes_outside_a_deployment_form_one_version_if_they_follow_closely(world, gap, count):
    write(world, member("web"))
    world.ok(tell(history(world)[-1].id, State.FAILED, "too slow"))
    world.now = history(world)[-1].written_at + gap
    write(world, member("db"))
    last = history(world)[-1]
    assert len(history(world)) == count
    assert (last.state, last.message, last.ended_at) == (State.CONVERGING, "", 0)


def test_a_write_outside_a_deployment_is_not_recorded_in_an_open_deployment(world):
    world.ok(begin("first", author=ANN))
    write(world, member("web"))
    assert [list(deployment.changes) for deployment in history(world)] == [[], ["web"]]


@pytest.mark.parametrize(
    ("state", "name", "fields", "count"),
    [
        (State.CONVERGING, "web", {"reason": "rollback"}, 1),
        (State.CONVERGING, "web", {}, 2),
        (State.CONVERGING, "db", {"reason": "rollback"}, 2),
        (State.FAILED, "web", {"reason": "rollback"}, 2),
        (State.FAILED, "web", {"author": THE_CLUSTER}, 1),
        (State.FAILED, "web", {"author": None}, 1),
    ],
)
def test_a_service_rollback_during_its_deployment_adds_no_stack_version(
    world, state, name, fields, count
):
    world.ok(begin("first"))
    write(world, member("web"), "first")
    world.ok(tell("first", state))
    write(world, member(name, "app:2"), **fields)
    assert len(history(world)) == count


def test_a_write_by_another_author_or_for_an_earlier_deployment_adds_a_stack_version(world):
    world.ok(begin("first"), begin("second"))
    write(world, member("web"), "first")
    write(world, member("db"), author=replace(ANN, user="bob"))
    assert [list(deployment.changes) for deployment in history(world)] == [[], [], ["web"], ["db"]]


def test_a_service_without_a_stack_is_in_no_deployment(world):
    write(world, a_service())
    assert not world.store.deployments
    world.ok(begin("first"))
    assert [deployment.id for deployment in history(world)] == ["first"]


@pytest.mark.parametrize("state", [UpdateState.PAUSED, UpdateState.COMPLETED])
def test_a_deployment_records_each_services_previous_spec_and_networks_for_a_rollback(world, state):
    world.networks(a_network())
    status = UpdateStatus(state=state, started_at=world.now)
    old = replace(member("web", networks=("id-net", "host")), update_status=status)
    world.ok(world.put(old), begin("first"))
    write(world, member("web", "app:2"), "first")
    write(world, member("web", "app:3"), "first")
    write(world, member("new"), "first")
    assert history(world)[-1].changes["web"].was_updating is (state is UpdateState.PAUSED)
    assert list(deployments.earlier_specs(world.store, "shop")) == [old.spec]
    assert deployments.earlier_networks(world.store) == {"id-net"}
    world.ok(*(DeleteService(id=name, author=ANN) for name in ("web", "new")))
    assert list(deployments.earlier_specs(world.store, "shop")) == []


@pytest.mark.parametrize(("level", "images"), [(formats.V0_6, []), (formats.V0_7, ["app:1"])])
def test_a_write_during_a_release_keeps_the_stable_spec_if_all_managers_can(world, level, images):
    world.level = level
    status = UpdateStatus(
        state=UpdateState.UPDATING, started_at=world.now, release=Release(stable_version=1)
    )
    old = replace(member("web", "app:2"), previous_spec=member("web").spec, update_status=status)
    world.ok(world.put(old), begin("first"))
    write(world, member("web", "app:3"), "first")
    kept = deployments.earlier_specs(world.store, "shop")
    assert [spec.template.container.image for spec in kept] == [*images, "app:2"]


# --- routes ---------------------------------------------------------------------------------------


def site(name, hosts, **settings):
    return member(name, labels=route_labels(hosts, **settings))


def names(world, service_id):
    return [(route.names, route.tls, route.plain) for route in world.store.routes.of(service_id)]


def test_a_service_loses_only_the_host_names_that_another_takes_and_regains_them_later(world):
    write(world, site("old", "a.test,b.test", redirect_from="c.test,d.test"))
    world.ok(begin("first"))
    write(world, site("new", "a.test,c.test"), "first")
    assert names(world, "old") == [(("b.test", "d.test"), "auto", False)]
    assert world.found("old").version == world.store.index
    world.ok(DeleteService(id="new", deployment="first"))
    assert names(world, "old") == [(("a.test", "b.test", "c.test", "d.test"), "auto", False)]


def test_a_service_that_is_left_with_only_a_wildcard_host_loses_its_redirects(world):
    write(world, site("old", "a.test,*.b.test", redirect_from="c.test"))
    world.ok(begin("first"))
    write(world, site("new", "a.test"), "first")
    assert names(world, "old") == [(("*.b.test",), "auto", False)]


def test_the_tls_mode_of_a_shared_host_name_changes_for_both_services_at_once(world):
    write(world, site("old", "a.test,b.test", redirect_from="c.test"))
    world.ok(begin("first"))
    write(world, site("new", "a.test", path="/api", tls="off"), "first")
    assert names(world, "old") == [
        (("b.test", "c.test"), "auto", False),
        (("a.test",), "off", True),
    ]


@pytest.mark.parametrize(
    "end", [tell("first", State.CONVERGING), begin("second"), DeleteDeployments(stack="shop")]
)
def test_old_host_names_are_served_until_a_deployment_has_written_all_services(world, end):
    write(world, site("web", "old.test"))
    write(world, site("same", "same.test"))
    world.ok(begin("first"))
    write(world, site("web", "new.test"), "first")
    write(world, site("db", "db.test"), "first")
    assert set(world.store.routes.hosts()) == {"old.test", "new.test", "same.test", "db.test"}
    world.ok(end)
    assert set(world.store.routes.hosts()) == {"new.test", "same.test", "db.test"}
    assert world.change.services == world.change.of(world.store.routes) == {"web"}


def test_only_a_deployment_that_is_being_applied_may_move_a_host_name_between_services(world):
    write(world, site("old", "a.test"))
    world.ok(begin("first"))
    world.refusal(world.put(site("new", "a.test")))
    world.ok(tell("first", State.CONVERGING))
    world.refusal(world.put(site("new", "a.test"), deployment="first"))


def test_a_deployment_that_removes_a_services_routes_frees_its_host_names_at_once(world):
    write(world, site("web", "a.test"))
    world.ok(begin("first"))
    write(world, member("web"), "first")
    assert not world.store.routes


def test_the_end_of_a_deployment_restores_no_route_that_is_taken_or_outside_its_stack(world):
    world.level = formats.V0_2
    world.service(a_service(ports=(PortConfig(target_port=80),), labels=route_labels("x.test")))
    world.level = formats.V0_3
    write(world, site("old", "a.test"))
    world.ok(begin("first"))
    write(world, site("new", "a.test"), "first")
    world.ok(tell("first", State.CONVERGING))
    assert list(world.store.routes) == ["new"]


def test_the_host_names_that_an_update_removes_do_not_count_for_the_limit(world, monkeypatch):
    monkeypatch.setattr(http_routes, "MAX_CLUSTER_NAMES", 2)
    for hosts in ("a.test,b.test", "c.test,d.test", "e.test"):
        world.service(routed("web", hosts))
    world.service(routed("api", "f.test"))
    assert "the limit is 2" in world.refusal(world.put(routed("third", "g.test")))


def test_a_secret_cannot_be_removed_while_a_route_uses_it_as_its_certificate(world):
    world.secrets(a_secret("pem"), a_secret("other"))
    world.service(routed("web", "a.test", tls="secret:pem"))
    assert "in use by the following service: name-web" in world.refusal(DeleteSecret(id="id-pem"))
    world.ok(DeleteSecret(id="id-other"))


def test_a_route_without_tls_is_served_on_port_80(world):
    world.service(routed("web", "a.test", tls="off"))
    assert names(world, "web") == [(("a.test",), "off", True)]


def test_a_service_with_inactive_route_labels_cannot_change_them_to_a_taken_host_name(world):
    world.level = formats.V0_2
    world.service(routed("web", "a.test"))
    world.level = formats.V0_3
    world.service(routed("owner", "b.test"))
    assert "used by service name-owner" in world.refusal(world.put(routed("web", "b.test")))


def test_a_deployment_takes_no_host_name_from_another_stack(world):
    world.service(routed("foreign", "a.test"))
    world.ok(begin("first"))
    assert "used by service" in world.refusal(world.put(site("new", "a.test"), deployment="first"))


def test_once_a_deployment_has_updated_a_service_it_can_move_only_its_old_host_names(world):
    write(world, site("web", "old.test"))
    world.ok(begin("first"))
    write(world, site("web", "new.test"), "first")
    world.refusal(world.put(site("api", "new.test"), deployment="first"))
    write(world, site("api", "old.test"), "first")
    assert names(world, "web") == [(("new.test",), "auto", False)]


def test_a_new_tls_mode_updates_the_other_routes_of_a_host_name_and_ends_its_redirects(world):
    write(world, site("old", "a.test", redirect_from="c.test", tls="off"))
    world.ok(begin("first"))
    write(world, site("new", "a.test,c.test", path="/api"), "first")
    assert names(world, "old") == [(("a.test",), "auto", False)]


def test_the_end_of_a_deployment_returns_a_host_name_that_is_free_again_to_its_service(world):
    write(world, site("old", "a.test"))
    world.ok(begin("first"))
    write(world, site("new", "a.test"), "first")
    write(world, site("new", "b.test"), "first")
    assert names(world, "old") == []
    world.ok(tell("first", State.CONVERGING))
    assert names(world, "old") == [(("a.test",), "auto", False)]


def test_a_freed_host_name_that_two_services_declare_goes_to_the_first_by_id(world):
    write(world, site("z", "a.test"))
    for ident, name in (("first", "m"), ("second", "new")):
        world.ok(begin(ident))
        write(world, site(name, "a.test"), ident)
    world.ok(DeleteService(id="new", deployment="second"))
    assert list(world.store.routes) == ["m"]


def test_a_conflict_with_several_services_names_the_first_in_alphabetical_order(world):
    for name, path in (("z", "/z"), ("a", "/a")):
        world.service(routed(name, "shop.test", path=path))
    assert "service name-a " in world.refusal(world.put(routed("new", "shop.test", tls="off")))
    publisher = a_service("new", ports=(PortConfig(target_port=80, published_port=80),))
    assert "service name-a and 1 more;" in world.refusal(world.put(publisher))
    world.ok(DeleteService(id="z"))
    assert "service name-a;" in world.refusal(world.put(publisher))
    world.ok(DeleteService(id="a"))
    for name, number in (("z", 80), ("b", 443)):
        world.service(a_service(name, ports=(PortConfig(target_port=80, published_port=number),)))
    assert "service name-b;" in world.refusal(world.put(routed("new", "shop.test")))


def test_a_service_without_a_network_needs_one_only_for_a_route_that_is_accepted(world):
    world.service(a_service())
    world.service(routed("other", "taken.test"))

    def needs(service_id, new):
        return http_routes.needs_first_network(world.store, world.found(service_id), new.spec)

    assert needs("web", routed("web", "free.test"))
    assert not needs("web", routed("web", "taken.test"))
    assert not needs("web", a_service())
    assert not needs("other", routed("other", "free.test"))


def test_a_published_port_80_blocks_only_the_first_route_of_a_cluster(world):
    """Format 7 lets a service that lacks one of its host names publish that port."""
    world.level, labels = formats.V0_3, route_labels("a.test,b.test", port="80")
    write(world, member("old", labels=labels))
    world.ok(begin("first"))
    write(world, site("new", "a.test"), "first")
    world.service(with_spec(member("new"), labels={}))  # it leaves the stack, and returns no name
    ports = (PortConfig(target_port=80, published_port=80),)
    world.service(member("old", labels=labels, ports=ports))
    world.service(routed("other", "c.test"))
    assert set(world.store.routes) == {"old", "other"}


def write_before_routes_existed(world, service):
    """Write a service in the format of 0.2, in which its route labels have no effect."""
    world.networks(a_network())
    world.level = formats.V0_2
    world.service(service)
    world.level = formats.V0_3


def test_old_route_labels_take_effect_when_a_service_of_the_stack_changes_its_routes(world):
    """The first route of a service frees no host name, so it does not have this effect."""
    write_before_routes_existed(
        world, member("old", networks=("net",), labels=route_labels("a.test"))
    )
    world.service(site("web", "b.test"))
    assert set(world.store.routes) == {"web"}
    world.service(site("web", "c.test"))
    assert set(world.store.routes) == {"web", "old"}


def test_old_route_labels_outside_a_stack_ignore_the_changes_of_other_services(world):
    write_before_routes_existed(
        world, a_service("old", networks=("net",), labels=route_labels("a.test"))
    )
    for host in ("b.test", "c.test"):
        world.service(routed("web", host))
    assert set(world.store.routes) == {"web"}


def test_old_route_labels_of_a_service_without_a_network_do_not_take_effect(world):
    write_before_routes_existed(world, site("old", "a.test"))
    for host in ("b.test", "c.test"):
        world.service(site("web", host))
    assert set(world.store.routes) == {"web"}


def test_a_deployment_that_has_written_all_its_services_changes_no_more_routes(world):
    write_before_routes_existed(
        world, member("old", networks=("net",), labels=route_labels("a.test"))
    )
    world.ok(begin("first"), tell("first", State.CONVERGING))
    world.service(routed("other", "b.test"))
    world.ok(tell("first", State.SUCCEEDED))
    assert set(world.store.routes) == {"other"}


def test_strip_path_has_no_effect_on_a_route_without_a_path(world):
    world.service(routed("web", "a.test", strip_path="true"))
    assert [route.strip_path for route in world.store.routes.of("web")] == [False]


# --- versions -------------------------------------------------------------------------------------


def test_a_deployment_records_the_last_spec_of_each_service_and_nothing_for_a_removed_one(world):
    for name in ("web", "gone"):
        write(world, member(name))
    world.ok(begin("first"))
    write(world, member("web", "app:2"), "first")
    world.ok(DeleteService(id="gone", deployment="first"))
    changes = history(world)[-1].changes
    assert (decode_spec(changes["web"].after), changes["gone"].after) == (world.found().spec, b"")


def test_a_spec_whose_labels_only_changed_their_order_is_no_change(world):
    write(world, member("web", labels={"a": "1", "b": "2"}))
    world.ok(begin("first"))
    write(world, member("web", labels={"b": "2", "a": "1"}), "first")
    assert not history(world)[-1].has_changes


def test_a_forced_restart_adds_no_stack_version(world):
    write(world, web := member("web"))
    write(world, with_spec(web, task_template=replace(web.spec.task_template, force_update=1)))
    assert len(history(world)) == 1


def test_a_failed_deployment_stays_in_the_history_though_it_changed_nothing(world):
    world.ok(begin("first"), tell("first", State.SUCCEEDED))
    world.ok(begin("second"), tell("second", State.FAILED))
    assert [deployment.id for deployment in history(world)] == ["first", "second"]


def test_a_write_for_a_deleted_deployment_adds_a_stack_version(world):
    write(world, member("web"), "deleted")
    assert [deployment.inferred for deployment in history(world)] == [True]


@pytest.mark.parametrize("fields", [{"atomic": True, "author": ANN}, {"author": THE_CLUSTER}])
def test_failed_atomic_deployments_and_rollbacks_do_not_count_for_the_history_limit(
    world, monkeypatch, fields
):
    monkeypatch.setattr(deployments, "KEPT", 1)
    world.ok(begin("real"), tell("real", State.SUCCEEDED))
    for ident in "abc":
        world.ok(begin(ident, **fields), tell(ident, State.FAILED))
    assert history(world)[0].id == "real"


def test_a_stack_counts_as_removed_once_a_client_has_deleted_its_last_service(world):
    def is_removed():
        return deployments.is_removed(world.store, "shop")

    assert not is_removed()
    write(world, member("web"))
    assert not is_removed()
    world.ok(DeleteService(id="web", author=ANN))
    assert is_removed()
    world.ok(begin("first"))
    assert not is_removed()


def test_a_service_rollback_starts_the_history_of_a_stack_that_has_none(world):
    write(world, member("web"), reason="it failed")
    assert len(history(world)) == 1


def test_a_service_whose_routes_are_in_effect_has_no_inactive_ones(world):
    world.service(web := routed("web", "a.test"))
    assert not http_routes.has_inactive_routes(world.store, world.found(), web.spec)
