"""A deployer's sidecar joins only services of its stack, and counts for each of their tasks."""

import pytest
from msgspec.structs import replace
from swarmlet.control.access import verdict
from swarmlet.control.sidecars import admission
from swarmlet.errors import InvalidInput
from swarmlet.model.objects import Service
from swarmlet.model.sidecars import OF
from swarmlet.state.access import grants_of
from swarmlet.state.commands import PutService

from tests.fakes.deployers import BLOG, grant, limits, replicas, shop_spec, shop_world

ON_HOST = {"Networks": [{"Target": "host"}]}


@pytest.fixture
def world():
    return shop_world()


def sidecar(main="vpn"):
    return Service(id="app", spec=shop_spec("shop_app", labels={OF.name: main}, template=limits()))


def vpn(count):
    return Service(id="vpn", spec=shop_spec("shop_vpn", Mode=replicas(count), template=limits()))


def test_sidecar_of_the_own_stack_is_allowed(world):
    assert not verdict.judge_writes(world.store, "shop", [sidecar(), vpn(1)])


def test_a_main_service_of_another_stack_is_denied_even_if_it_has_this_stacks_prefix(world):
    world.service(Service(id="x", spec=replace(vpn(1).spec, labels=BLOG)))
    (denial,) = verdict.judge_write(world.store, sidecar())
    assert denial.reason == "service shop_vpn does not belong to stack shop"


def test_main_service_that_exceeds_the_grants_is_denied(world):
    world.service(Service(id="vpn", spec=shop_spec("shop_vpn", template=ON_HOST)))
    (denial,) = verdict.judge_write(world.store, sidecar())
    assert "shop_vpn exceeds the grants" in denial.reason


def test_admin_cannot_take_a_deployers_sidecar_into_the_hosts_network(world):
    version = grants_of(world.store, "shop").version
    world.ok(PutService(service=sidecar(), expect=0, grants_version=version))
    with pytest.raises(InvalidInput, match="remove the sidecar first"):
        admission.require_possible(world.store, shop_spec("shop_vpn", template=ON_HOST), None, {})


def test_quota_counts_a_sidecar_for_each_main_task(world):
    world.ok(grant(world.store, "--cpus 5"))
    assert not verdict.judge_writes(world.store, "shop", [sidecar(), vpn(2)])
    assert verdict.judge_writes(world.store, "shop", [sidecar(), vpn(3)])
    world.service(sidecar())
    world.service(vpn(2))
    (denial,) = verdict.judge_writes(world.store, "shop", [vpn(3)])
    assert denial.remedy.endswith("--cpus 6")
