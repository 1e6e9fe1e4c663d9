"""Setting and changing the rights of clients."""

import pytest
from swarmlet.control.problems.listing import find_problems
from swarmlet.runtime.clock import SECOND
from swarmlet.security import ca
from swarmlet.state import formats

from tests.fakes.world import result_of
from tests.unit.api.access.stacks import DEPLOYER, service_body
from tests.unit.api.http_client import Reply, ask, ask_as
from tests.unit.api.test_tcp_server import install_real_ca

REQUEST = ca.signing_request(ca.new_key()).decode()


@pytest.fixture(autouse=True)
def real_ca(backend):
    install_real_ca(backend)


async def create(api, role: str, *stacks: str, name: str = "ci") -> Reply:
    body = {"Name": name, "SigningRequest": REQUEST, "Role": role, "Stacks": stacks}
    return await ask(api, "POST", "/swarmlet/clients/create", body)


async def update(api, **body) -> Reply:
    return await ask(api, "POST", "/swarmlet/clients/ci/update", body)


async def rights(api) -> list[tuple[str, list[str]]]:
    return [(c["Role"], c["Stacks"]) for c in (await ask(api, "GET", "/swarmlet/clients")).json]


@pytest.mark.parametrize(
    ("role", "stacks", "reason"),
    [
        ("root", (), "invalid role"),
        ("", (), "invalid role"),
        ("admin", ("shop",), "an admin cannot be limited"),
        ("deployer", (), "needs at least one stack"),
        ("viewer", ("",), "invalid stack name"),
        ("viewer", ("shop*",), "invalid stack name"),
        ("viewer", tuple(f"s{n}" for n in range(101)), "at most 100 stacks"),
    ],
)
async def test_invalid_rights_create_no_client(api, role, stacks, reason):
    reply = await create(api, role, *stacks)
    assert reply.status == 400
    assert reason in reply.message
    assert await rights(api) == []


async def test_an_update_changes_only_what_it_names(api):
    await create(api, "deployer", "shop")
    for body, expected in (
        ({"AddStacks": ["blog"]}, ("deployer", ["blog", "shop"])),
        ({"Role": "viewer", "RemoveStacks": ["shop"]}, ("viewer", ["blog"])),
        ({"Role": "admin"}, ("admin", [])),
        ({"Role": "viewer", "Stacks": ["shop"]}, ("viewer", ["shop"])),
        ({"Stacks": []}, ("viewer", [])),
    ):
        await update(api, **body)
        assert await rights(api) == [expected]


@pytest.mark.parametrize("removed", ["shop", "typo"])
async def test_removing_a_stack_never_widens_a_viewers_rights(api, removed):
    await create(api, "viewer", "shop")
    assert (await update(api, RemoveStacks=[removed])).status == 400
    assert await rights(api) == [("viewer", ["shop"])]


async def test_no_client_is_limited_while_a_manager_reads_an_older_format(api, backend):
    await create(api, "admin")
    backend.store.format = formats.V0_2
    for reply in (await create(api, "viewer", name="ann"), await update(api, Role="viewer")):
        assert "would take a viewer for an admin" in reply.message
    assert await rights(api) == [("admin", [])]


OVERLAPS = pytest.mark.parametrize(
    ("own", "other"), [("shop", "shop_admin"), ("shop_admin", "shop")]
)


@OVERLAPS
async def test_a_deployer_is_refused_if_its_stack_name_overlaps_another_stacks(api, own, other):
    await ask(api, "POST", "/services/create", service_body(other))
    assert "overlaps" in (await create(api, "deployer", own)).message
    assert (await create(api, "deployer", own, other)).status == 201
    assert "overlaps" in (await update(api, RemoveStacks=[other])).message


@OVERLAPS
async def test_a_new_stack_is_refused_if_its_name_overlaps_a_deployers_stack(api, own, other):
    await create(api, "deployer", own)
    assert "overlaps" in (await ask(api, "POST", "/services/create", service_body(other))).message
    assert "overlaps" in (await create(api, "deployer", other, name="second")).message
    assert "overlaps" in (await create(api, "deployer", own, other, name="both")).message
    assert (await ask(api, "POST", "/services/create", service_body("shop-admin"))).status == 201


async def test_a_client_with_overlapping_stack_names_can_still_be_restricted(api):
    await create(api, "deployer", "shop", "shop_admin")
    assert (await create(api, "deployer", "shop", name="second")).status == 201
    await renew(api)
    reply = await update(api, RevokeEarlier=True, DeployOnly=True)
    assert (reply.json["Earlier"], reply.json["DeployOnly"]) == ([], True)


async def test_whoami_reports_the_callers_rights(api):
    reply = await ask_as(api, DEPLOYER, "GET", "/swarmlet/whoami")
    assert reply.json == {"Name": "ci", "Role": "deployer", "Stacks": ["shop"]}
    assert (await ask(api, "GET", "/swarmlet/whoami")).json["Role"] == "admin"


async def renew(api) -> Reply:
    return await ask(api, "POST", "/swarmlet/clients/ci/renew", {"SigningRequest": REQUEST})


async def test_deploy_only_survives_a_renewal_and_a_change_of_role(api):
    await create(api, "deployer", "shop")
    await update(api, DeployOnly=True)
    assert (await renew(api)).json["DeployOnly"]
    await update(api, Role="viewer")
    assert (await update(api, Role="deployer")).json["DeployOnly"]
    assert (await update(api, Role="admin", DeployOnly=True)).status == 400
    assert not (await update(api, DeployOnly=False)).json["DeployOnly"]


async def test_deploy_only_and_renewal_are_refused_while_a_manager_is_older(api, backend):
    await create(api, "deployer", "shop")
    backend.store.format = formats.V0_3
    assert "older release" in (await update(api, DeployOnly=True)).message
    assert "older release" in (await renew(api)).message


async def test_a_client_has_at_most_five_certificates(api):
    await create(api, "viewer")
    assert [(await renew(api)).status for _ in range(5)] == [200, 200, 200, 200, 400]


async def test_a_renewal_ends_the_problem_of_an_expiring_client(api, backend):
    def problems():
        found = result_of(find_problems(backend.view(), backend.now()))
        return [problem.id for problem in found if problem.kind == "client-expiring"]

    await create(api, "viewer")
    backend._time += 80 * 24 * 3600 * SECOND
    assert problems() == ["client-expiring/ci"]
    await renew(api)
    assert problems() == []
