"""A pipeline that has all stacks ``pr-*``, with shared grants and one quota."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from swarmlet.api.access import policy
from swarmlet.control.access import quota
from swarmlet.control.access.client_rights import is_hidden_from
from swarmlet.control.access.denials import StackScope
from swarmlet.control.access.ownership import Owners, expand_patterns
from swarmlet.errors import NotAllowed
from swarmlet.features.web.routes import _narrowed
from swarmlet.model.access.grants import BACKUP
from swarmlet.model.access.roles import LOCAL_ADMIN, Caller, ClientRole
from swarmlet.model.api.web_sessions import LinkRequest
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Service
from swarmlet.state import formats
from swarmlet.state.access import is_by_deployer
from swarmlet.state.commands import DeleteService, PutService

from tests.fakes.deployers import limits, shop_json, shop_spec, two_stacks, upgrade_nodes, volume
from tests.unit.api.access.test_clients import create
from tests.unit.api.access.test_policy import BIND, PORT, before_next_write
from tests.unit.api.http_client import ask, ask_as
from tests.unit.api.test_tcp_server import install_real_ca

PIPELINE = Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("pr-*",))
SHOP = replace(PIPELINE, stacks=("shop",))


class Previews:
    """Sends requests as the pipeline, unless another caller is named."""

    def __init__(self, api, backend):
        self.api = api
        self.backend = backend
        self.store = backend.store

    async def send(self, method, path, body=None, *, by=PIPELINE, status=None):
        reply = await ask_as(self.api, by, method, path, body)
        assert reply.status == status if status else reply.status < 300, reply.body
        return reply

    async def grant(self, selector, **values):
        added = {kind: [value] for kind, value in values.items()}
        return await self.change_grants(selector, {"Add": added})

    async def change_grants(self, selector, body, status=None):
        path = f"/swarmlet/stacks/{selector}/grants"
        return await self.send("POST", path, body, by=LOCAL_ADMIN, status=status)

    async def deploy(self, stack, labels=None, *, by=PIPELINE, status=None, **fields):
        """Create or update the service ``web`` of a stack, with a limit of one CPU."""
        labels = {STACK_LABEL: stack} | (labels or {})
        spec = shop_json(f"{stack}_web", labels=labels, **{"template": limits()} | fields)
        old = self.store.service_by_name(spec["Name"])
        path = f"/services/{old.id}/update?version={old.written}" if old else "/services/create"
        return await self.send("POST", path, spec, by=by, status=status)

    async def refused(self, *arguments, **fields):
        return (await self.deploy(*arguments, status=403, **fields)).message

    @property
    def call(self):
        return SimpleNamespace(caller=PIPELINE, unfiltered=self.backend)


def route(host, path="/"):
    options = {"hosts": host, "path": path, "port": "80", "tls": "off"}
    return {f"swarmlet.http.{key}": value for key, value in options.items()}


@pytest.fixture
async def previews(api, backend):
    install_real_ca(backend)
    backend.apply(*two_stacks(), *upgrade_nodes(backend.store))
    assert (await create(api, "deployer", "pr-*")).status == 201
    return Previews(api, backend)


# --- which stacks a pattern reaches ---------------------------------------------------------------


async def test_a_pipeline_creates_confined_stacks_and_sees_no_others(previews):
    for stack in ("pr-1", "pr-fix-login"):
        await previews.deploy(stack)
    listed = (await previews.send("GET", "/services")).json
    assert {each["Spec"]["Name"] for each in listed} == {"pr-1_web", "pr-fix-login_web"}
    own, foreign = map(previews.store.service_by_name, ("pr-1_web", "blog_db"))
    assert is_by_deployer(previews.store, own.spec)
    assert is_hidden_from(previews.store, own, foreign)


@pytest.mark.parametrize("stack", ["prod", "pr", "pr-", "pr-1_x", "pr-A", "pr-*", "xpr-1"])
async def test_a_client_is_refused_a_stack_that_its_pattern_does_not_match(previews, stack):
    await previews.send("POST", f"/swarmlet/stacks/{stack}/check", {}, status=403)


@pytest.mark.parametrize("pattern", ["*", "-*", "pr*", "pr_*", "a_b-*", "PR-*", "pr-*-x", "pr-**"])
async def test_a_malformed_pattern_is_refused_for_clients_and_grants(previews, api, pattern):
    assert (await create(api, "deployer", pattern, name="new")).status == 400
    await previews.change_grants(pattern, {"Add": {"port": ["80"]}}, status=400)


async def test_patterns_are_refused_while_a_manager_is_older(previews, api):
    previews.store.format = formats.V0_4
    assert "older release" in (await create(api, "viewer", "qa-*", name="new")).message
    reply = await ask(api, "POST", "/swarmlet/stacks/qa-*/grants", {"Add": {"cpus": ["1"]}})
    assert "older release" in reply.message


@pytest.mark.parametrize("suffix", ["1_x", "A"])
async def test_a_stack_whose_volume_or_image_names_would_overlap_with_a_pattern_is_refused(
    previews, api, suffix
):
    assert "overlaps" in (await create(api, "deployer", f"pr-{suffix}", name="new")).message
    spec = shop_json("other", labels={STACK_LABEL: f"pr-{suffix}"})
    assert "overlaps" in (await ask(api, "POST", "/services/create", spec)).message
    await create(api, "deployer", f"qa-{suffix}", name="first")
    assert "overlaps" in (await create(api, "deployer", "qa-*", name="new")).message


async def test_a_pattern_that_matches_an_admins_stack_is_refused_unless_that_stack_is_named_too(
    previews, api
):
    await previews.deploy("qa-db", by=LOCAL_ADMIN)
    assert "stack qa-db" in (await create(api, "deployer", "qa-*", name="new")).message
    assert (await create(api, "deployer", "qa-*", "qa-db", name="new")).status == 201


async def test_a_removed_client_can_be_created_again_with_a_pattern_that_matches_its_stacks(
    previews, api
):
    await previews.deploy("pr-1")
    await ask(api, "DELETE", "/swarmlet/clients/ci")
    assert "pr-1" in (await create(api, "deployer", "pr-*")).json["Warnings"][0]


async def test_an_admins_new_stack_under_a_pattern_is_confined_with_a_warning(previews):
    reply = await previews.deploy("pr-db", by=LOCAL_ADMIN)
    assert any("deployer ci" in warning for warning in reply.json["Warnings"])
    assert reply.json["ID"] in previews.store.confined


async def test_a_pattern_is_expanded_to_its_present_and_removed_stacks(previews):
    await previews.deploy("pr-1")
    await previews.deploy("pr-2")
    await previews.send("DELETE", "/services/pr-1_web")
    assert expand_patterns(previews.store, ["pr-*", "new"]) == ("new", "pr-1", "pr-2")


@pytest.mark.parametrize(
    ("asked", "is_allowed"), [("a-b-*", True), ("a-b-c-*", True), ("a-b-1", True), ("a-*", False)]
)
def test_a_link_to_the_web_page_can_narrow_a_pattern_but_not_widen_it(asked, is_allowed):
    with nullcontext() if is_allowed else pytest.raises(NotAllowed):
        _narrowed(replace(PIPELINE, stacks=("a-b-*",)), LinkRequest(stacks=(asked,)))


# --- one owner ------------------------------------------------------------------------------------


@pytest.mark.parametrize("other", ["pr-1", "pr-unborn"])
async def test_a_stack_cannot_use_the_volumes_or_images_of_another_under_the_same_pattern(
    previews, other
):
    await previews.deploy("pr-1", container=volume("pr-1_data") | {"Image": "pr-1_web"})
    for container in (volume(f"{other}_data"), {"Image": f"{other}_web"}):
        assert "does not belong to stack pr-2" in await previews.refused(
            "pr-2", container=container
        )


async def test_a_pipeline_pushes_the_images_of_a_stack_that_does_not_exist_yet(previews):
    await previews.grant("pr-8", image="acme/web")
    await previews.grant("blog", image="acme/blog")
    own = {"pr-7_web", "acme/web"}
    foreign = {"blog_app", "pr-7", "prod_web", "acme/blog"}
    assert policy.own_repositories(previews.call, own | foreign) == own
    for name in own:
        policy.require_repository(previews.call, name)
        policy.require_image(previews.call, f"{name}:1")
    for name in foreign:
        with pytest.raises(NotAllowed):
            policy.require_repository(previews.call, name)


async def test_branches_share_a_granted_repository_unless_a_privileged_service_runs_it(previews):
    await previews.grant("pr-*", image="acme/*")
    image = {"Image": "acme/my_web:1"}
    await previews.deploy("pr-1", container=image)
    policy.require_repository(previews.call, "acme/my_web")
    await previews.deploy("pr-1", container=image | BIND, by=LOCAL_ADMIN)
    with pytest.raises(NotAllowed, match="exceeds the grants"):
        policy.require_repository(previews.call, "acme/my_web")


async def test_a_branch_keeps_its_host_name_until_it_is_removed(previews):
    await previews.grant("pr-*", host="*.pv.test")
    await previews.deploy("pr-1", route("demo.pv.test"))
    assert "another stack has" in await previews.refused("pr-2", route("demo.pv.test", "/api"))
    await previews.send("DELETE", "/services/pr-1_web")
    await previews.deploy("pr-2", route("demo.pv.test"))
    assert "another stack has" in await previews.refused("pr-1", route("demo.pv.test", "/api"))


async def test_no_other_branch_can_take_the_backup_location_of_a_removed_branch(previews):
    await previews.grant("pr-*", backup="/srv")
    spec = shop_spec("pr-1_db", labels={STACK_LABEL: "pr-1", "swarmlet.backup.to": "/srv/one"})
    previews.backend.apply(PutService(service=Service(id="db", spec=spec), expect=0))
    previews.backend.apply(DeleteService(id="db"))
    assert Owners(previews.store).is_contested("pr-2", BACKUP, "/srv/one")
    assert not Owners(previews.store).is_contested("pr-1", BACKUP, "/srv/one")


async def test_a_branch_cannot_take_a_host_name_that_another_stack_had_or_was_granted(previews):
    await previews.grant("pr-*", host="*.pv.test")
    await previews.grant("pr-main", host="main.pv.test")
    await previews.deploy("blog", route("blog.pv.test"), by=LOCAL_ADMIN)
    await previews.send("DELETE", "/services/blog_web", by=LOCAL_ADMIN)
    for host in ("main.pv.test", "blog.pv.test"):
        assert "another stack has" in await previews.refused("pr-1", route(host))


@pytest.mark.parametrize("granted", ["*.a.pv.test", "*.pv.test"])
async def test_a_stack_keeps_its_host_name_when_another_later_adds_a_wildcard_route_above_it(
    previews, granted
):
    await previews.grant("shop", host=granted)
    await previews.deploy("shop", route("shop.a.pv.test"), by=SHOP)
    await previews.deploy("blog", route("*.a.pv.test"), by=LOCAL_ADMIN)
    await previews.deploy("shop", route("shop.a.pv.test"), by=SHOP, container={"Image": "app:2"})
    assert "another stack has" in await previews.refused("shop", route("new.a.pv.test"), by=SHOP)


async def test_another_stacks_wildcard_route_blocks_new_branches_only_if_it_was_granted(previews):
    await previews.grant("pr-*", host="*.pv.test")
    await previews.deploy("blog", route("*.pv.test"), by=LOCAL_ADMIN)
    await previews.deploy("pr-1", route("pr-1.pv.test"))
    await previews.grant("blog", host="*.pv.test")
    assert "another stack has" in await previews.refused("pr-2", route("pr-2.pv.test"))


# --- grants and quotas ----------------------------------------------------------------------------


async def test_a_stack_has_its_own_grants_and_those_of_all_its_patterns(previews):
    await previews.grant("pr-*", network="proxy")
    await previews.grant("pr-api-*", host="*.pv.test")
    await previews.grant("pr-api-1", port="8080")
    assert "--port 8080" in await previews.refused("pr-api-2", **PORT)
    assert "--host" in await previews.refused("pr-1", route("a.pv.test"))
    shared = {"Networks": [{"Target": "proxy"}]}
    await previews.deploy("pr-api-1", route("a.pv.test"), template=shared, **PORT)


async def test_a_grant_is_withdrawn_from_all_stacks_of_a_pattern_or_from_none(previews):
    await previews.grant("pr-*", port="8080")
    await previews.deploy("pr-1", **PORT)
    await previews.grant("pr-1", port="9090")
    removal = {"Remove": {"port": ["8080"]}}
    assert "pr-*" in (await previews.change_grants("pr-1", removal, status=404)).message
    assert "pr-1_web" in str((await previews.change_grants("pr-*", removal)).json["Warnings"])
    assert "--port 8080" in await previews.refused("pr-1", **PORT)


@pytest.mark.parametrize(("older", "newer"), [("pr-*", "pr-1"), ("pr-1", "pr-*")])
async def test_a_grant_withdrawn_during_a_request_is_not_used(previews, monkeypatch, older, newer):
    await previews.grant(older, port="8080")
    await previews.grant(newer, port="9090")
    before_next_write(
        previews, monkeypatch, lambda: previews.change_grants(older, {"RemoveAll": True})
    )
    assert "--port 8080" in await previews.refused("pr-1", **PORT)


async def test_a_quota_of_one_stack_does_not_lift_the_shared_quota(previews):
    await previews.grant("pr-*", cpus="1.5")
    await previews.grant("pr-2", cpus="8")
    assert "set this limit" in await previews.refused("pr-1", template={})
    await previews.deploy("pr-1")
    assert "grant add 'pr-*' --cpus 2" in await previews.refused("pr-2")
    await previews.send("DELETE", "/services/pr-1_web")
    await previews.deploy("pr-2")


async def test_two_branches_at_once_cannot_both_take_the_rest_of_the_quota(previews, monkeypatch):
    await previews.grant("pr-*", cpus="1.5")
    before_next_write(previews, monkeypatch, lambda: previews.deploy("pr-2"))
    assert "--cpus 2" in await previews.refused("pr-1")


async def test_a_write_is_retried_until_it_succeeds_while_other_branches_change_the_shared_quota(
    previews, monkeypatch
):
    await previews.grant("pr-*", cpus="100")
    rivals = [f"pr-rival-{number}" for number in range(15)]
    propose = previews.backend.propose

    async def let_a_rival_win(command):
        if rivals and command.service.spec.name == "pr-1_web":
            await previews.deploy(rivals.pop())
        return await propose(command)

    monkeypatch.setattr(previews.backend, "propose", let_a_rival_win)
    await previews.deploy("pr-1")
    assert not rivals


async def test_scaling_autoscaling_and_one_offs_count_against_the_quota_shared_by_a_pattern(
    previews,
):
    await previews.grant("pr-*", cpus="3")
    await previews.deploy("pr-1")
    await previews.deploy("pr-2")
    await previews.send("POST", "/swarmlet/changes/check", {"Replicas": {"pr-1_web": 2}})
    both = {"Replicas": {"pr-1_web": 2, "pr-2_web": 2}}
    await previews.send("POST", "/swarmlet/changes/check", both, status=403)
    autoscaled = {"swarmlet.scale.max": "2", "swarmlet.scale.cpu": "50%"}
    assert "--cpus 4" in await previews.refused("pr-3", autoscaled)
    await previews.grant("pr-*", cpus="1.5")
    assert any(quota.one_off_denials(StackScope(previews.store, "pr-1")))


async def test_a_client_of_one_branch_sees_how_much_of_the_quota_all_branches_use_together(
    previews,
):
    await previews.grant("pr-*", cpus="3")
    await previews.grant("pr-2", port="80")
    await previews.grant("qa-*", port="80")
    await previews.deploy("pr-2")
    reply = await previews.send("GET", "/swarmlet/grants", by=replace(PIPELINE, stacks=("pr-1",)))
    assert reply.json == [{"Stack": "pr-*", "Kind": "cpus", "Value": "3", "Used": "1"}]
