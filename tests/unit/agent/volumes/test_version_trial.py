"""A trial of a database's new image refuses an update only if each of its steps has worked."""

import io
import tarfile
from unittest import mock

import pytest
import trio
import trio.testing
from swarmlet.agent.volumes.postgres_servers import InspectedTask
from swarmlet.agent.volumes.version_trial import UncreatedTask, VersionTrials
from swarmlet.engine.client import FRAME_HEADER, Engine
from swarmlet.engine.core.convert import Container
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import ContainerSpec, Mount, TaskSpec
from swarmlet.rpc.core.messages import Assignment


def task_with(image):
    mount = Mount(type="volume", source="data", target="/pg")
    return Assignment(
        task_id=image,
        service_id="db",
        service_name="db",
        slot=1,
        node_id="n1",
        spec=TaskSpec(container_spec=ContainerSpec(image=image, mounts=(mount,))),
        desired=TaskState.RUNNING,
        state=TaskState.RUNNING,
    )


def version_file(version):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        entry = tarfile.TarInfo("PG_VERSION")
        entry.size = len(version)
        tar.addfile(entry, io.BytesIO(version))
    return archive.getvalue()


class Trial:
    """PostgreSQL 15 runs, and the new image has 18, which fails on the sample."""

    def __init__(self, folder):
        #: By step: what its container prints, and its exit status; None if it does not end.
        self.steps = {
            "servers": (b"postgres (PostgreSQL) 18.1\n", 0),
            "sample": (b"", 0),
            "task": (b"error\n", 1),
        }
        self.control_file = folder / "global/pg_control"
        self.control_file.parent.mkdir()
        self.control_file.touch()
        self.engine = engine = mock.create_autospec(Engine, instance=True)
        engine.image.return_value = {"Id": "new"}
        sample = {"Name": "sample", "Destination": "/swarmlet-sample"}
        engine.inspect.return_value = {"Image": "old", "Mounts": [sample]}
        engine.small_file.return_value = version_file(b"15\n")
        engine.volume.return_value = {"Mountpoint": str(folder)}
        engine.create_shielded.side_effect = lambda name, _body: name.rpartition("-")[2]
        engine.attach.side_effect = self._attach
        engine.wait.side_effect = lambda step: self.steps[step][1]

    async def _attach(self, step):
        output, status = self.steps[step]
        near, far = trio.testing.memory_stream_pair()
        await far.send_all(FRAME_HEADER.pack(1, len(output)) + output)
        if status is not None:
            await far.send_eof()
        return near

    async def refusal(self):
        container = Container(id="running", task_id="old", state="running", pgdata="/pg")
        running = InspectedTask(task_with("old"), container)
        new = UncreatedTask(task_with("new"), "new", ())
        return await VersionTrials(self.engine).refusal(new, running)


@pytest.fixture
def trial(tmp_path):
    return Trial(tmp_path)


async def test_an_image_that_fails_on_a_sample_of_the_running_version_is_refused(trial):
    refusal = await trial.refusal()
    assert (refusal.version, refusal.servers) == ("15", {"18"})


async def test_an_update_is_allowed_if_the_search_for_postgres_times_out(trial, autojump_clock):
    trial.steps["servers"] = (b"postgres (PostgreSQL) 18.1\n", None)
    assert await trial.refusal() is None


async def test_a_half_made_sample_refuses_no_update(trial):
    trial.steps["sample"] = (b"No space left on device\n", 1)
    assert await trial.refusal() is None


async def test_a_sample_that_the_node_cannot_watch_refuses_no_update(trial):
    trial.control_file.unlink()
    assert await trial.refusal() is None
