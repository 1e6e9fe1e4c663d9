"""Clients of an older API change services that newer ones made."""

import copy

import pytest
from swarmlet.api.server import Api
from swarmlet.model.json_types import Json

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, get, service, spec, template

#: Settings, and the first version of the API that has them.
NEWER: list[tuple[Json, str]] = [
    ({"Privileges": {"NoNewPrivileges": True, "AppArmor": {"Mode": "disabled"}}}, "1.44"),
    ({"Healthcheck": {"Test": ["CMD", "true"], "StartInterval": 10**9}}, "1.44"),
    ({"OomScoreAdj": 100}, "1.46"),
    (
        {
            "Mounts": [
                {
                    "Type": "volume",
                    "Source": "db",
                    "Target": "/a",
                    "VolumeOptions": {"Subpath": "a"},
                }
            ]
        },
        "1.45",
    ),
    (
        {
            "Mounts": [
                {"Type": "tmpfs", "Target": "/t"},
                {
                    "Type": "bind",
                    "Source": "/src",
                    "Target": "/b",
                    "ReadOnly": True,
                    "BindOptions": {"ReadOnlyForceRecursive": True, "Propagation": "rprivate"},
                },
            ]
        },
        "1.44",
    ),
]

#: The fields that an old client drops when it reads a spec.
UNKNOWN = {
    "NoNewPrivileges", "AppArmor", "StartInterval", "OomScoreAdj", "Subpath",
    "ReadOnlyForceRecursive",
}  # fmt: skip


def read_by_an_old_client(part: Json) -> Json:
    if isinstance(part, list):
        return [read_by_an_old_client(item) for item in part]
    if not isinstance(part, dict):
        return part
    return {k: read_by_an_old_client(v) for k, v in part.items() if k not in UNKNOWN}


async def send(api: Api, version: str, body: Json) -> None:
    number = (await get(api, "/services/web"))["Version"]["Index"]
    path = f"/v{version}/services/web/update?version={number}"
    reply = await ask(api, "POST", path, body)
    assert reply.status == 200, reply.body


@pytest.mark.parametrize(("part", "since"), NEWER)
async def test_scaling_by_an_old_client_keeps_fields_of_newer_api_versions(
    api, backend, part, since
):
    await create(api, spec(TaskTemplate=template(**part)))
    before = service(backend)
    shown = read_by_an_old_client((await get(api, "/services/web"))["Spec"])
    await send(api, "1.41", {**shown, "Mode": {"Replicated": {"Replicas": 3}}})
    after = service(backend)
    assert after.spec.replicas == 3
    assert after.spec.template == before.spec.template
    assert after.spec_version == before.spec_version
    await send(api, since, shown)  # a client that has the field removes it on purpose
    assert service(backend).spec.template != before.spec.template


async def test_a_newer_field_sent_under_an_old_api_version_is_applied(api, backend):
    """Some clients always use an old API version, but send back every field that they read."""
    await create(api, spec(TaskTemplate=template(Privileges={"NoNewPrivileges": True})))
    shown = copy.deepcopy((await get(api, "/services/web"))["Spec"])
    shown["TaskTemplate"]["ContainerSpec"]["Privileges"]["NoNewPrivileges"] = False
    await send(api, "1.41", shown)
    privileges = service(backend).spec.task_template.container.privileges
    assert privileges is not None
    assert not privileges.no_new_privileges


async def test_a_mount_with_a_new_source_does_not_inherit_the_old_subpath(api, backend):
    mount = {"Type": "volume", "Source": "db", "Target": "/a", "VolumeOptions": {"Subpath": "a"}}
    await create(api, spec(TaskTemplate=template(Mounts=[mount])))
    other = {**mount, "Source": "new", "VolumeOptions": {}}
    await send(api, "1.41", spec(TaskTemplate=template(Mounts=[other])))
    [stored] = service(backend).spec.task_template.container.mounts
    assert stored.volume_options is not None
    assert (stored.source, stored.volume_options.subpath) == ("new", "")
