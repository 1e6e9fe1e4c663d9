"""Which files a one-off may write while another container does."""

from unittest import mock

import pytest
from swarmlet.agent.volumes.one_offs import plan_mounts
from swarmlet.engine.core.convert import TASK_LABEL
from swarmlet.model.one_offs import OneOffRequest, with_request
from swarmlet.model.specs import ContainerSpec, Mount
from swarmlet.rpc.core.messages import Payloads
from swarmlet.rpc.one_offs import StartOneOff

from tests.rig import task

SPEC = ContainerSpec(
    env=("A=1", "B=2"),
    mounts=(
        Mount(type="volume", source="data", target="/var/lib/db/17/"),
        Mount(type="bind", source="/srv/files", target="/files"),
        Mount(type="bind", source="/run/app.sock", target="/app.sock"),
    ),
)
IMAGE = {"Cmd": ["db"], "Volumes": {"/var/lib/db": {}}}
WRITER = {"State": "running", "Mounts": [{"Name": "data", "RW": True}]}
TASK = WRITER | {"Labels": {TASK_LABEL: "t1"}}


async def plan(*others, has_tasks=True, **asked):
    engine = mock.AsyncMock()
    engine.volume_users.return_value = list(others)
    start = StartOneOff(
        name="db.run.1",
        node_name="w1",
        task=task(),
        payloads=Payloads(),
        request=OneOffRequest(**asked),
        has_tasks=has_tasks,
    )
    return await plan_mounts(engine, start, SPEC, IMAGE)


def read_only(planned):
    return [mount.source for mount in planned.mounts if mount.read_only]


@pytest.mark.parametrize("cmd", [(), ("--repair",)])
async def test_a_one_off_that_names_no_program_gets_read_only_mounts_while_a_task_runs(cmd):
    planned = await plan(cmd=cmd)
    assert (read_only(planned), planned.owns_data) == (["data", "/srv/files"], False)
    [warning] = planned.notes
    assert warning.is_warning
    assert "--write-volumes" in warning.text


async def test_a_one_off_with_another_command_may_write_all_mounts_but_the_images_data():
    planned = await plan(cmd=("db", "dump"))
    assert (read_only(planned), planned.owns_data) == (["data"], False)
    guarded, shared = planned.notes
    assert "data" in guarded.text
    assert "/srv/files" in shared.text
    assert shared.is_warning


@pytest.mark.parametrize("how", [{"has_tasks": False}, {"write_volumes": True}])
async def test_a_one_off_that_writes_the_data_keeps_tasks_from_starting(how):
    planned = await plan(WRITER | {"State": "exited"}, **how)
    assert (read_only(planned), planned.owns_data, planned.notes) == ([], True, [])


async def test_a_one_off_gets_the_data_read_only_if_another_service_writes_to_it():
    assert read_only(await plan(WRITER, has_tasks=False)) == ["data"]


@pytest.mark.parametrize(
    ("asked", "guarded"),
    [
        ({"cmd": ("add-user",)}, []),
        ({"entrypoint": ("sh",), "cmd": ("-c", "true")}, []),
        ({}, ["data", "/srv/files"]),
        ({"cmd": ("--single",)}, ["data", "/srv/files"]),
    ],
)
async def test_a_one_off_that_shares_volumes_is_restricted_only_if_it_names_no_program(
    asked, guarded
):
    assert read_only(await plan(TASK, shares_volumes=True, **asked)) == guarded


async def test_a_one_off_that_shares_volumes_is_told_without_a_warning_where_it_can_write():
    [note] = (await plan(TASK, shares_volumes=True, cmd=("db",))).notes
    assert note.text == "this one-off can write to data beside the service"
    assert not note.is_warning


@pytest.mark.parametrize(("writer", "guarded"), [(TASK, []), (WRITER, ["data"])])
async def test_a_one_off_that_shares_volumes_may_write_beside_services_but_not_plain_containers(
    writer, guarded
):
    assert read_only(await plan(writer, has_tasks=False, shares_volumes=True)) == guarded


def test_a_command_keeps_the_entry_point_and_a_new_entry_point_drops_the_arguments():
    spec = ContainerSpec(command=("entry",), args=("serve",), env=("A=1", "B=2"))
    changed = with_request(spec, OneOffRequest(cmd=("migrate",), env=("A=3",)))
    assert (changed.command, changed.args, changed.env) == (
        ("entry",),
        ("migrate",),
        ("A=3", "B=2"),
    )
    changed = with_request(spec, OneOffRequest(entrypoint=("sh",)))
    assert (changed.command, changed.args) == (("sh",), ())
