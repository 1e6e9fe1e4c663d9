"""The image of a service: its platforms, the origin of its digest, and its login."""

import base64
import json

import pytest
from msgspec.structs import replace
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import EngineError
from swarmlet.model.objects import Fallback, StoredImage, UpdateStatus
from swarmlet.model.specs import Availability, Platform
from swarmlet.model.update_states import UpdateState
from swarmlet.state.commands import PutCluster, PutImage, PutNode, SetUpdateStatus

from tests.fakes.world import a_node
from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, service, spec, update

OLD, NEW = (f"sha256:{letter * 64}" for letter in "ab")
NAME = "reg.example/app:1"


def running(image=NAME, architecture="", constraints=(), **changes):
    platforms = [{"Architecture": architecture, "OS": "linux"}] if architecture else []
    placement = {"Platforms": platforms, "Constraints": constraints}
    return spec(TaskTemplate={"ContainerSpec": {"Image": image}, "Placement": placement}, **changes)


async def add_node(backend, name, architecture, **how):
    node = a_node(name, **how)
    platform = Platform(architecture=architecture, os="linux")
    node = replace(node, description=replace(node.description, platform=platform))
    await backend.propose(PutNode(node=node, expect=0))


# --- platforms ----------------------------------------------------------------------------------


@pytest.mark.parametrize("query", ["", "&rollback=previous"])
async def test_a_service_does_not_change_to_an_image_that_no_node_can_run(api, backend, query):
    await add_node(backend, "n1", "x86_64")
    foreign = running("app:2", "s390x")
    await create(api, foreign)
    await update(api, "web", running("app:1", "amd64"))
    before = service(backend)
    refused = await update(api, "web", foreign, query)
    assert refused.status == 400
    assert (
        "app:2 is for linux/s390x, but the nodes that take tasks are linux/amd64" in refused.message
    )
    assert service(backend) == before


async def test_the_platform_check_counts_only_nodes_that_would_get_the_tasks(api, backend):
    await add_node(backend, "n1", "x86_64")
    await add_node(backend, "n2", "aarch64")
    await add_node(backend, "n3", "s390x", availability=Availability.DRAIN)
    await create(api, running("app:1", "amd64"))
    assert (await update(api, "web", running("app:2", "s390x"))).status == 400
    assert (await update(api, "web", running("app:2", "arm64", ["node.id==n1"]))).status == 400
    assert (await update(api, "web", running("app:2", "arm64"))).json == {"Warnings": None}
    assert (await update(api, "web", running("app:3", "ppc", ["node.id==n9"]))).status == 200


@pytest.mark.parametrize(
    ("query", "mode", "is_refused"),
    [
        ("", {"Replicated": {"Replicas": 1}}, False),
        ("?requirePlatform=1", {"Replicated": {"Replicas": 1}}, True),
        ("?requirePlatform=1", {"Replicated": {"Replicas": 0}}, False),
        ("?requirePlatform=1", {"Global": {}}, False),
    ],
)
async def test_creating_a_service_whose_image_fits_no_nodes_platform_is_refused_only_on_request(
    api, backend, query, mode, is_refused
):
    await add_node(backend, "n1", "x86_64")
    for path in ("/swarmlet/services/check-platform", "/services/create"):
        reply = await ask(api, "POST", path + query, running("app:1", "s390x", Mode=mode))
        assert (reply.status == 400) == is_refused
        assert b"is for linux/s390x" in reply.body


# --- digests ------------------------------------------------------------------------------------


@pytest.fixture
def registry(monkeypatch):
    """A registry that refuses anonymous requests; returns the logins that it received."""
    logins = []

    async def call(_, request):
        logins.append((request.headers or {}).get("X-Registry-Auth"))
        if logins[-1] == "expired":
            raise EngineError('Head "https://reg.example/v2/": denied: expired', status=500)
        if not logins[-1]:
            raise EngineError("too many requests", status=429)
        return {"Descriptor": {"digest": NEW}}

    monkeypatch.setattr(EngineHttpClient, "call", call)
    return logins


async def store(backend, *, cached):
    cluster = backend.view().cluster
    caching = replace(cluster.spec, labels={"swarmlet.images.cache": "reg.example"})
    await backend.propose(
        PutCluster(cluster=replace(cluster, spec=caching), expect=cluster.version)
    )
    image = StoredImage(id=f"reg.example/app@{OLD}", blobs={OLD: 1}, tags=("1",), cached=cached)
    await backend.propose(PutImage(image=image))


async def test_a_cached_digest_is_returned_only_on_request_and_marked_as_cached(
    api, backend, registry
):
    await store(backend, cached=True)
    path = f"/distribution/{NAME}/json"
    assert OLD.encode() not in (await ask(api, "GET", path)).body
    fallback = (await ask(api, "GET", f"{path}?cached=1")).json
    assert (fallback["Source"], fallback["RegistryError"]) == ("cache", "too many requests")
    answer = await ask(api, "GET", f"{path}?cached=1", X_Registry_Auth="me")
    assert answer.json == {"Descriptor": {"digest": NEW}}


async def test_an_image_tag_is_pinned_to_a_known_digest_with_a_warning_if_the_registry_fails(
    api, backend, registry
):
    await store(backend, cached=True)
    created = await ask(api, "POST", "/services/create", running())
    assert "cache is used, which may be outdated" in created.json["Warnings"][0]
    assert service(backend).spec.template.container.image == f"{NAME}@{OLD}"
    assert "keeps its old digest" in (await update(api, "web", running())).json["Warnings"][0]
    await update(api, "web", running(f"{NAME}@{NEW}"))
    assert "which release" in (await update(api, "web", running())).message, "the tag has moved"
    assert service(backend).spec.template.container.image == f"{NAME}@{NEW}"
    await update(api, "web", running(), X_Registry_Auth="me")
    assert service(backend).spec.template.container.image == NAME, "as --no-resolve-image asks"


@pytest.mark.parametrize("tag", ["latest", "1"])
async def test_an_update_with_an_unresolved_tag_is_refused_or_warns_that_it_keeps_the_old_digest(
    api, backend, registry, tag
):
    name = f"reg.example/app:{tag}"
    labels = {"com.docker.stack.image": name}
    await add_node(backend, "n1", "x86_64")
    await create(api, running(f"{name}@{OLD}", "amd64", Labels=labels))
    before = service(backend).spec
    reply = await update(api, "web", running(name, Labels=labels))
    assert service(backend).spec == before
    if tag == "latest":
        assert (reply.status, "--resolve-image changed" in reply.message) == (400, True)
    else:
        assert "keeps its old digest" in reply.json["Warnings"][0]
    await update(api, "web", running(name, Labels=labels), "&unpinned=1")
    assert service(backend).spec.template.container.image == name


@pytest.mark.parametrize("name", [NAME, "reg.example/app:2"])
async def test_a_tag_is_resolved_with_the_stored_login_if_the_client_has_none(
    api, backend, registry, name
):
    await create(api, running(f"{NAME}@{OLD}"), X_Registry_Auth="me")
    await update(api, "web", running(name))
    assert service(backend).spec.template.container.image == f"{name}@{NEW}"


async def test_a_look_up_sends_a_services_login_only_to_its_own_registry(api, backend, registry):
    await create(api, running(f"{NAME}@{OLD}"), X_Registry_Auth="me")
    for name in ("reg.example/app:2", "other.example/app:2"):
        await ask(api, "GET", f"/distribution/{name}/json?service={service(backend).id}")
    assert registry == ["me", None]


@pytest.mark.parametrize("name", [NAME, "reg.example/app:2"])
async def test_a_refused_login_of_dockers_client_changes_nothing(api, backend, registry, name):
    await create(api, running(f"{NAME}@{OLD}"), X_Registry_Auth="me")
    before = service(backend)
    reply = await update(api, "web", running(name), X_Registry_Auth="expired")
    assert ("refuses your login" in reply.message, service(backend)) == (True, before)


async def test_a_private_image_without_a_digest_is_warned_of(api, backend):
    created = await ask(api, "POST", "/services/create", running(), X_Registry_Auth="me")
    assert "the cluster keeps no copy" in created.json["Warnings"][0]
    (problem,) = (await ask(api, "GET", "/swarmlet/images/mirrored")).json["Problems"]
    assert "without a digest" in problem["Reason"]


async def test_a_pushed_tag_that_shadows_a_registry_is_warned_of(api, backend):
    await store(backend, cached=False)
    assert (await ask(api, "GET", f"/distribution/{NAME}/json")).json["Source"] == "store"
    created = await ask(api, "POST", "/services/create", running(f"{NAME}@{OLD}"))
    assert "no registry was asked" in created.json["Warnings"][0]


# --- logins -------------------------------------------------------------------------------------


def login(password, user="me", server="reg.example"):
    fields = {"username": user, "password": password, "serveraddress": server}
    return base64.urlsafe_b64encode(json.dumps(fields).encode()).decode()


async def renew(api, auth):
    return await ask(api, "POST", "/swarmlet/services/web/login", X_Registry_Auth=auth)


async def test_a_new_login_does_not_rerun_a_job(api, backend):
    await create(api, running(Mode={"ReplicatedJob": {}}), X_Registry_Auth=login("1"))
    before = service(backend)
    assert (await renew(api, login("2"))).status == 204
    after = service(backend)
    assert after.registry_auth == login("2")
    assert (after.job_status, after.spec_version) == (before.job_status, before.spec_version)


async def test_a_renewed_registry_login_keeps_an_update_paused_and_is_used_by_the_rollback(
    api, backend
):
    await create(api, running(), X_Registry_Auth=login("1"))
    await update(api, "web", running("reg.example/app:2"))
    stored, backend.works = service(backend), False
    working = Fallback(stored.previous_spec, 1, login("1"))
    paused = UpdateStatus(state=UpdateState.PAUSED, started_at=1, fallback=working)
    await backend.propose(
        SetUpdateStatus(id=stored.id, expect=stored.version, update_status=paused)
    )
    await renew(api, login("2"))
    renewed = replace(working, registry_auth=login("2"))
    assert service(backend).update_status == replace(paused, fallback=renewed)
    await update(api, "web", {}, "&rollback=previous")
    assert service(backend).spec.template.container.image == NAME
    assert service(backend).registry_auth == login("2")


@pytest.mark.parametrize(
    ("image", "auth", "is_renewed"),
    [
        ("reg.example/app:2", login("2", "other"), True),
        ("reg.example/other:2", login("2"), True),
        ("reg.example/other:2", login("2", "other"), False),
        ("other.example/app:2", login("2", server="other.example"), False),
    ],
)
async def test_a_new_registry_login_also_replaces_the_previous_specs_login_if_it_applies(
    api, backend, image, auth, is_renewed
):
    await create(api, running(), X_Registry_Auth=login("1"))
    await update(api, "web", running(image), X_Registry_Auth=auth)
    assert service(backend).previous_registry_auth == (auth if is_renewed else login("1"))


@pytest.mark.parametrize(("named", "is_taken"), [(NAME, True), ("other.example/app", False)])
async def test_a_rollback_accepts_a_login_only_for_its_images_registry(
    api, backend, named, is_taken
):
    await create(api, running(), X_Registry_Auth="old")
    await update(api, "web", running("other.example/app"))
    await update(api, "web", running(named), "&rollback=previous", X_Registry_Auth="new")
    assert service(backend).registry_auth == ("new" if is_taken else "old")


async def test_an_update_to_a_stored_image_that_no_node_holds_any_more_is_refused(api, backend):
    await backend.propose(PutImage(image=StoredImage(id=f"app@{OLD}", blobs={}, holders=("gone",))))
    await create(api, running("other:1"))
    refused = await update(api, "web", running(f"app:1@{OLD}"))
    assert refused.message == "image app:1 has no copy on any node"


# --- checks without a write ---------------------------------------------------------------------


async def test_check_of_a_new_service_refuses_as_its_creation_does_and_stores_nothing(api, backend):
    path = "/swarmlet/services/check"
    assert (await ask(api, "POST", path, running())).status == 200
    assert (await ask(api, "POST", path, running(constraints=["node.size==9"]))).status == 400
    assert not list(backend.view().services())
