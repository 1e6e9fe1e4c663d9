"""Services that request host privileges by labels."""

import pytest
from msgspec.structs import replace
from swarmlet.model import host_access
from swarmlet.model.json_types import Json
from swarmlet.state.commands import PutCluster

from tests.fakes.backend import FakeBackend
from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, service, spec, template, update

PRIVILEGES = {
    "swarmlet.privileged": "true",
    "swarmlet.devices": "/dev/fuse",
    "swarmlet.gpus": "all",
    "swarmlet.security-opt": "apparmor=unconfined",
}


def allow(backend: FakeBackend, word: str = "true") -> None:
    cluster = backend.store.cluster
    assert cluster is not None
    settings = replace(cluster.spec, labels={host_access.ALLOWED.name: word})
    backend.apply(PutCluster(cluster=replace(cluster, spec=settings), expect=cluster.version))


def labelled(labels: dict[str, str], *, on_container: bool) -> Json:
    if on_container:
        return spec(TaskTemplate=template(Labels=labels))
    return spec(Labels=labels)


@pytest.mark.parametrize("on_container", [True, False])
@pytest.mark.parametrize("label", PRIVILEGES)
async def test_host_privileges_need_the_clusters_permission(api, backend, label, on_container):
    body = labelled({label: PRIVILEGES[label]}, on_container=on_container)
    refused = await ask(api, "POST", "/services/create", body)
    assert refused.status == 403
    assert f"asks for {label}" in refused.message
    assert "swarmlet update --allow-privileged" in refused.message
    allow(backend)
    await create(api, body)


@pytest.mark.parametrize(
    ("label", "text"),
    [
        ("swarmlet.shm-size", "64m"),
        ("swarmlet.security-opt", "no-new-privileges"),
        ("swarmlet.privileged", "false"),
    ],
)
async def test_labels_that_grant_no_privilege_need_no_permission(api, label, text):
    await create(api, labelled({label: text}, on_container=False))


async def test_privileged_updates_are_refused_once_the_permission_is_withdrawn(api, backend):
    """Running tasks continue, but a rollback to a privileged spec is refused too."""
    allow(backend)
    plain, privileged = spec(), labelled(PRIVILEGES, on_container=True)
    await create(api, privileged)
    assert (await update(api, "web", plain)).status == 200
    allow(backend, "false")
    assert (await update(api, "web", privileged)).status == 403
    assert (await update(api, "web", plain, "&rollback=previous")).status == 403
    assert (await update(api, "web", plain)).status == 200


@pytest.mark.parametrize(
    ("label", "text", "words"),
    [
        ("swarmlet.privileged", "yes", "true or false is wanted"),
        ("swarmlet.devices", "fuse", "/dev/x:/dev/y:rwm is wanted"),
        ("swarmlet.devices", "/dev/a,", "is wanted"),
        ("swarmlet.devices", "/dev/a:/dev/b:x", "is wanted"),
        ("swarmlet.shm-size", "much", "a size such as 64M"),
        ("swarmlet.shm-size", "0", "above 0"),
        ("swarmlet.security-opt", "seccomp=/p.json", "seccomp=unconfined"),
        ("swarmlet.security-opt", "apparmor=", "apparmor=PROFILE"),
        ("swarmlet.gpus", "some", "all or a number"),
    ],
)
async def test_a_malformed_host_access_label_is_refused_with_the_expected_form(
    api, label, text, words
):
    refused = await ask(
        api, "POST", "/services/create", labelled({label: text}, on_container=False)
    )
    assert refused.status == 400
    assert refused.message.startswith(f"Labels.{label}: ")
    assert words in refused.message


async def test_a_host_access_label_replaces_tasks_but_an_ordinary_label_does_not(api, backend):
    await create(api)
    before = service(backend).spec_version
    await update(api, "web", spec(Labels={"l": "2"}))
    assert service(backend).spec_version == before
    await update(api, "web", spec(Labels={"swarmlet.shm-size": "1g"}))
    assert service(backend).spec_version > before
    tasks = [task for task in backend.store.tasks() if task.is_active]
    assert [task.spec.container.labels for task in tasks] == [{"swarmlet.shm-size": "1g"}] * 2
