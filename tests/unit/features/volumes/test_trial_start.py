"""What follows when a database's service ends on the result of a trial replay."""

from contextlib import nullcontext
from unittest import mock

import pytest
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import TryDatabase
from swarmlet.features.volumes.node.isolation import withheld_mounts
from swarmlet.features.volumes.node.postgres.programs import ProgramEnd, RunningProgram
from swarmlet.features.volumes.node.postgres.trial_start import FailedStart, TrialStarts
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import ContainerSpec, Mount, TaskSpec
from swarmlet.model.volumes.requests import TryCopy
from swarmlet.rpc.core.messages import Assignment, Payloads

NO_CERTIFICATE = (
    '12:00:00 UTC [1] FATAL:  could not load server certificate file "{}": No such file'
)


@pytest.mark.parametrize(
    "output",
    [
        NO_CERTIFICATE.format("server.crt"),
        "postgres: superuser_reserved_connections (3) must be less than max_connections (2)",
    ],
)
def test_a_refusal_of_postgres_is_quoted_without_the_output_of_scripts(output):
    failure = FailedStart.of(ProgramEnd(1, f"error: hunter2\n{output}\nhunter2\n"))
    assert failure.is_refusal
    assert " ".join(output.split()).endswith(failure.reason)


def test_a_script_that_gives_up_proves_nothing():
    failure = FailedStart.of(ProgramEnd(6, "curl: could not resolve host vault"))
    assert failure == FailedStart("cut off from the network, it has ended with status 6")


async def start_that_ends_with(output, folder):
    """Try a service whose container prints this and ends."""
    task = Assignment(
        task_id="t",
        service_id="db",
        service_name="db",
        slot=1,
        node_id="a",
        spec=TaskSpec(container_spec=ContainerSpec()),
        desired=TaskState.RUNNING,
        state=TaskState.RUNNING,
    )
    storage = mock.AsyncMock(temporary_volumes=lambda *_: nullcontext({"data": "trial"}))
    storage.folder.return_value = folder
    containers = mock.AsyncMock(created=lambda *_: nullcontext("c"))
    containers.prepare.return_value = task
    request = TryDatabase(TryCopy(names=("data",), attempt=1, snapshot=1), "data", task, Payloads())
    with mock.patch.object(RunningProgram, "wait", return_value=ProgramEnd(1, output)):
        return await TrialStarts(mock.AsyncMock(), storage, containers).run(request, folder)


async def test_a_trial_fails_only_if_postgres_itself_refuses_to_start(tmp_path):
    assert "ended with status 1" in await start_that_ends_with("curl: no network", tmp_path)
    with pytest.raises(
        FailedPrecondition, match=r"does not work on the replayed data: .*server.crt"
    ):
        await start_that_ends_with(NO_CERTIFICATE.format("server.crt"), tmp_path)


def test_other_volumes_and_writable_folders_of_the_node_are_withheld():
    mounts = (
        Mount(type="volume", source="data", target="/data"),
        Mount(type="volume", source="certs", target="/certs", read_only=True),
        Mount(type="bind", source="/archive", target="/archive"),
        Mount(type="bind", source="/etc/ssl", target="/etc/ssl", read_only=True),
        Mount(type="tmpfs", target="/run"),
    )
    assert withheld_mounts(ContainerSpec(mounts=mounts), {"data": "trial"}) == list(mounts[1:3])
