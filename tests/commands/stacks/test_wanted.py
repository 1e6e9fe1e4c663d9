"""The command sends the specs that it wants, and the manager computes the plan."""

from itertools import count

import pytest
from swarmlet.cli.stacks import uploads
from swarmlet.control.stacks import parts
from swarmlet.features.stacks import uploads as holder
from swarmlet.model import capabilities
from swarmlet.model.api.wanted_stacks import (
    CHANGE_LIFECYCLE,
    DEPLOY_STACK,
    PREVIEW_STACK,
    SEND_PART,
)
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.stack_plans import PlanState
from swarmlet.state.store import StoreView

from tests.commands.stacks.shop import error_of

DEPLOY = DEPLOY_STACK.target(name="shop")
PREVIEW = PREVIEW_STACK.target(name="shop")
PARTS = SEND_PART.target(name="shop")
LIFECYCLE = CHANGE_LIFECYCLE.target(name="shop")


def spec_of(name, image="app:1", port=None, needs=""):
    labels = {STACK_LABEL: "shop"} | ({"swarmlet.depends-on": needs} if needs else {})
    template = {"ContainerSpec": {"Image": image}, "Networks": [{"Target": "net"}]}
    spec = {"Name": f"shop_{name}", "Labels": labels, "TaskTemplate": template}
    if port:
        spec["EndpointSpec"] = {"Ports": [{"TargetPort": 80, "PublishedPort": port}]}
    return {"Spec": spec}


def effects(plan):
    return [(step["Service"].removeprefix("shop_"), step["Effect"]) for step in plan["Steps"]]


def deploy(shop, *services, **fields):
    plan = shop.cluster.post(DEPLOY, {"Services": services, **fields})
    path = f"/swarmlet/stacks/shop/plans/{plan['Progress']['ID']}"
    shop.cluster.until(lambda: shop.cluster.get(path)["State"] == "succeeded")
    return plan


def test_a_program_gets_the_plan_of_its_preview_and_the_same_specs_then_change_nothing(shop):
    shop.run("network create net")
    deploy(shop, spec_of("old", port=8080), spec_of("db"), spec_of("unused"))
    wanted = (spec_of("web", port=8080, needs="db:service_healthy"), spec_of("db", "app:2"))
    with shop.unchanged():
        preview = shop.cluster.post(PREVIEW, {"Services": wanted, "Prune": True})
    steps = [("old", "remove"), ("web", "create"), ("db", "update"), ("unused", "remove")]
    assert effects(preview) == steps
    assert [need["Service"] for need in preview["Steps"][1]["After"]] == ["shop_db", "shop_old"]
    assert effects(deploy(shop, *wanted, Prune=True)) == steps
    assert shop.images() == {"db": "app:2", "web": "app:1"}
    with shop.unchanged():
        assert effects(deploy(shop, *wanted)) == [("web", "keep"), ("db", "keep")]


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ({"Services": [], "Prune": True}, "would remove the whole stack"),
        ({"Services": [spec_of("a"), spec_of("a")]}, "the same name"),
        ({"Services": [{"Spec": {"Name": "shop_a"}}]}, "each spec needs"),
        ({"Services": [spec_of("a")], "Kind": "removal"}, "Kind"),
        ({"Services": [spec_of("a", needs="a:service_started")]}, "wait for each other"),
    ],
)
def test_a_request_that_makes_no_sense_changes_nothing(shop, body, error):
    with shop.unchanged(), pytest.raises(AssertionError, match=error):
        shop.cluster.post(DEPLOY, body)


def test_two_services_that_swap_their_ports_are_refused_before_any_other_changes(shop):
    def file(a, b, image):
        ports = {"a": a, "b": b}
        services = {name: {"image": "app:1", "ports": [f"{n}:80"]} for name, n in ports.items()}
        return {"services": {"first": {"image": image}} | services}

    shop.deploy(file(8001, 8002, "app:1"))
    with shop.unchanged():
        refused = shop.deploy(file(8002, 8001, "app:2"), status=8)
    assert "since shop_a waits for shop_b" in error_of(refused)


# --- large plans ---


def large(image):
    """Six services of 200 KB each, the last of which waits for the first."""
    labels = {f"filler{number}": "x" * 50_000 for number in range(4)}
    services = {name: {"image": image, "labels": labels} for name in "abcdef"}
    services["f"]["depends_on"] = ["a"]
    return {"services": services}


def test_the_cluster_finishes_a_plan_that_is_larger_than_an_entry_of_the_log(shop):
    command = shop.start_deploying(large("app:1"))
    shop.cluster.until(shop.services)
    command.kill()
    shop.cluster.until(lambda: shop.running() == list("abcdef"))
    assert "service.create:shop_f" in shop.run("audit --format {{.Action}}:{{.Object}}").out


def test_a_large_plan_whose_parts_do_not_all_arrive_changes_nothing(shop, monkeypatch):
    whole = parts.in_parts
    monkeypatch.setattr(parts, "in_parts", lambda c: [*whole(c)[:-2], whole(c)[-1]])
    shop.deploy(large("app:1"), status=9)
    assert shop.services() == []
    assert {plan.state for plan in shop.cluster.world.view.plans["shop"]} == {PlanState.FAILED}


def test_the_command_writes_a_large_deployment_itself_while_a_manager_is_older(shop, monkeypatch):
    supports = StoreView.supports
    lacking = capabilities.LARGE_PLANS
    monkeypatch.setattr(StoreView, "supports", lambda v, c: c is not lacking and supports(v, c))
    assert "must run to its end" in shop.deploy(large("app:1")).err
    assert shop.running() == list("abcdef")


def test_the_command_computes_the_same_plan_for_a_manager_of_0_6(shop):
    shop.deploy({"services": {"old": {"image": "app:1", "ports": ["8080:80"]}}})
    renamed = {"services": {"new": {"image": "app:1", "ports": ["8080:80"]}}}
    by_manager = shop.deploy(renamed, "--prune", "--diff").out
    shop.refuse_specs()
    assert shop.deploy(renamed, "--prune", "--diff").out == by_manager
    command = shop.start_deploying(renamed, "--prune")
    assert (shop.cluster.finish(command).status, shop.running()) == (0, ["new"])
    assert not {DEPLOY, PREVIEW} & {request.path for request in command.requests}


# --- requests in parts ---

THREE = {"services": {name: {"image": "app:1"} for name in "abc"}}


def test_the_command_sends_a_large_stack_in_parts_and_the_manager_plans_it_whole(shop, monkeypatch):
    monkeypatch.setattr(uploads, "PART_BYTES", 1)
    assert "shop_c  would be created" in shop.deploy(THREE, "--dry-run").out
    command = shop.start_deploying(THREE)
    assert (shop.cluster.finish(command).status, shop.running()) == (0, ["a", "b", "c"])
    paths = [request.path for request in command.requests]
    assert paths[paths.index(DEPLOY) - 2 : paths.index(DEPLOY)] == [PARTS, PARTS]


def test_a_request_whose_part_has_expired_is_refused_and_prunes_nothing(shop, monkeypatch):
    monkeypatch.setattr(holder, "HELD_FOR", 1.0)
    shop.run("network create net")
    deploy(shop, spec_of("a"), spec_of("b"))
    part = shop.cluster.post(PARTS, {"Services": [spec_of("b")]})
    shop.cluster.sleep(2)
    with shop.unchanged(), pytest.raises(AssertionError, match="does not hold all"):
        deploy(shop, spec_of("a"), Parts=[part["ID"]], Prune=True)


def test_the_command_sends_its_parts_again_if_the_manager_has_lost_them(shop, monkeypatch):
    hold = holder.PartHolder.hold
    numbers = count()

    def lose_some(*arguments):
        """The first attempts of the preview and of the deployment, with two parts each."""
        return "lost" if next(numbers) in {0, 4} else hold(*arguments)

    monkeypatch.setattr(uploads, "PART_BYTES", 1)
    monkeypatch.setattr(holder.PartHolder, "hold", lose_some)
    shop.deploy(THREE)
    assert shop.running() == ["a", "b", "c"]


def test_a_stack_that_no_manager_could_hold_is_refused_before_a_service_changes(shop, monkeypatch):
    monkeypatch.setattr(uploads, "PART_BYTES", 1)
    monkeypatch.setattr(holder, "MAX_HELD_BYTES", 1)
    assert "split the stack" in shop.deploy(THREE, status=1).err
    assert shop.services() == []


# --- stops, starts, restarts and removals ---

CHAIN = {"services": {"web": {"image": "app:1", "depends_on": ["db"]}, "db": {"image": "app:1"}}}


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize(
    ("line", "order"),
    [("stop shop", ["shop_web", "shop_db"]), ("restart shop", ["shop_db", "shop_web"])],
)
def test_the_manager_orders_a_stop_or_restart_and_for_one_of_0_6_the_command_does_the_same(
    shop, line, order, is_older
):
    shop.deploy(CHAIN)
    if is_older:
        shop.refuse_specs()
    command = shop.cluster.start(*line.split())
    assert shop.cluster.finish(command).out.split() == order
    assert (LIFECYCLE in {request.path for request in command.requests}) != is_older


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ({"Kind": "deployment", "Services": ["shop_db"]}, "needs specs"),
        ({"Kind": "stop", "Services": []}, "would do nothing"),
        ({"Kind": "stop", "Services": ["shop_db"], "DependsOn": {"db": []}}, "not among"),
        ({"Kind": "restart", "Services": ["shop_db", "shop_bd"]}, "shop_bd not found"),
    ],
)
def test_a_stop_or_restart_that_makes_no_sense_changes_nothing(shop, body, error):
    shop.deploy(CHAIN)
    with shop.unchanged(), pytest.raises(AssertionError, match=error):
        shop.cluster.post(LIFECYCLE, body)


def test_a_request_conflicts_with_a_running_plan_only_if_it_changes_something(shop):
    shop.run("network create net")
    deploy(shop, spec_of("db"))
    shop.cluster.sleep(10)
    job = spec_of("job")
    job["Spec"]["Mode"] = {"ReplicatedJob": {}}
    shop.cluster.post(DEPLOY, {"Services": [job]})
    shop.cluster.until(lambda: shop.containers("job"))
    with shop.unchanged():
        assert effects(deploy(shop, spec_of("db"))) == [("db", "keep")]
        for request in (
            {"Services": [spec_of("db", "app:2")]},
            {"Services": [spec_of("db")], "Prune": True},
        ):
            with pytest.raises(AssertionError, match="another change of stack shop has come first"):
                shop.cluster.post(DEPLOY, request)
