"""An update or a rollback warns when a mount path changes from one volume to another."""

import pytest
from msgspec.structs import replace
from swarmlet.api.server import Api
from swarmlet.model.json_types import Json
from swarmlet.model.objects import UpdateStatus
from swarmlet.model.update_states import UpdateState
from swarmlet.state.commands import PutService

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_port_conflicts import create, update
from tests.unit.api.routes.test_swarm import get

BY_LABEL = 'data_{{index .Service.Labels "set"}}_{{.Task.Slot}}'


def spec(*mounts: Json, **labels: str) -> Json:
    container = {"Image": "git:1", "Mounts": list(mounts)}
    labels["swarmlet.volumes.policy"] = "none"  # no warning that the volumes are local
    return {"Name": "git", "Labels": labels, "TaskTemplate": {"ContainerSpec": container}}


def volume(name: str, target: str = "/data", **options: Json) -> Json:
    return {"Type": "volume", "Source": name, "Target": target, "VolumeOptions": options}


def bind(source: str, target: str = "/data") -> Json:
    return {"Type": "bind", "Source": source, "Target": target}


def changes(warnings: list[str]) -> list[str]:
    return [warning.removeprefix("service git: ").partition(";")[0] for warning in warnings]


async def roll_back(api: Api, target: object) -> list[str]:
    service = await get(api, "/services/git")
    path = f"/services/git/update?version={service['Version']['Index']}&rollback={target}"
    reply = await ask(api, "POST", path, service["Spec"])
    assert isinstance(reply.json, dict)
    return reply.json["Warnings"] or []


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ([volume("va")], [volume("vb")], ["/data changes from volume va to volume vb"]),
        ([volume("va")], [], ["/data changes from volume va to no volume"]),
        ([volume("va")], [volume("va", "/srv")], ["/data changes from volume va to no volume"]),
        ([volume("va")], [volume("")], ["/data changes from volume va to an anonymous volume"]),
        ([volume("va")], [bind("/a")], ["/data changes from volume va to host path /a"]),
        ([bind("/a")], [volume("va")], ["/data changes from host path /a to volume va"]),
        ([bind("/a")], [bind("/b")], ["/data changes from host path /a to host path /b"]),
        ([volume("va")], [{"Type": "tmpfs", "Target": "/data"}],
         ["/data changes from volume va to a tmpfs"]),
        ([volume("va")], [volume("va", Subpath="x")],
         ["/data changes from volume va to volume va (subpath x)"]),
        ([volume("va")], [volume("va"), volume("vb", "/data/db")],
         ["/data/db changes from volume va (subpath db) to volume vb"]),
        ([volume("va"), volume("vb", "/log")], [volume("vb"), volume("va", "/log")],
         ["/data changes from volume va to volume vb", "/log changes from volume vb to volume va"]),
        # The same data:
        ([volume("va")], [volume("va", "/data/", NoCopy=True) | {"ReadOnly": True}], []),
        ([volume("va")], [volume("va", DriverConfig={"Name": "local"}, Labels={"a": "b"})], []),
        ([volume("va")], [volume("vb", "/log"), volume("va")], []),
        ([volume("git_a")], [volume("{{.Service.Name}}_a")], []),
        ([volume("")], [volume("")], []),
        ([bind("/etc/localtime", "/etc/localtime")], [], []),
    ],
)  # fmt: skip
async def test_an_update_warns_when_a_path_gets_a_different_volume(api, old, new, expected):
    await create(api, spec(*old))
    assert changes(await update(api, spec(*new))) == expected


async def test_an_update_warns_when_a_label_changes_a_templated_volume_name(api):
    await create(api, spec(volume(BY_LABEL), set="a"))
    assert changes(await update(api, spec(volume(BY_LABEL), set="b"))) == [
        "/data changes from volume data_a_1 to volume data_b_1"
    ]


async def test_changed_volume_options_are_warned_of_without_showing_their_values(api):
    old, new = ({"Options": {"type": "cifs", "o": f"password={word}"}} for word in ("s3a", "s3b"))
    await create(api, spec(volume("va", DriverConfig=old)))
    [warning] = await update(api, spec(volume("va", DriverConfig=new)))
    assert "volume va at /data gets another driver or other options" in warning
    assert "password" not in warning


async def test_a_rollback_warns_when_a_path_gets_a_different_volume(api):
    await create(api, spec(volume("va")))
    first = (await get(api, "/services/git"))["Version"]["Index"]
    await update(api, spec(volume("vb")))
    await update(api, spec(volume("vc")))
    assert changes(await roll_back(api, "previous")) == [
        "/data changes from volume vc to volume vb"
    ]
    assert "/data changes from volume vb to volume va" in changes(await roll_back(api, first))


@pytest.mark.parametrize("state", [UpdateState.PAUSED, UpdateState.UPDATING, UpdateState.COMPLETED])
async def test_an_unfinished_update_repeats_the_warning_about_the_previous_volume(
    api, backend, state
):
    await create(api, spec(volume("va")))
    await update(api, spec(volume("vb")))
    backend.works = False
    service = backend.view().service_by_name("git")
    halfway = replace(service, update_status=UpdateStatus(state=state, started_at=backend.now()))
    await backend.propose(PutService(service=halfway, expect=service.version))
    expected = (
        [] if state is UpdateState.COMPLETED else ["/data changes from volume va to volume vb"]
    )
    assert changes(await update(api, spec(volume("vb")))) == expected
