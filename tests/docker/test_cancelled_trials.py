"""Temporary containers and volumes are removed, at whichever request their work is cancelled.

A real engine goes on with a request whose client has gone, and may finish it after the cleanup.
"""

from itertools import count

import pytest
import trio
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.engine.client import Engine
from swarmlet.engine.connection import EngineConnection
from swarmlet.features.volumes.node.isolation import IsolatedContainers
from swarmlet.features.volumes.node.postgres.programs import Program, ProgramRunner
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.specs import Mount
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.rpc.core.messages import Payloads

from tests.rig import task


@pytest.fixture
def engine(doomed_host):
    return Engine(doomed_host.socket)


async def cancel_at_each_request(work):
    """Run ``work`` repeatedly, and cancel it after its first engine request, its second, etc."""
    read_response = EngineConnection.read_response

    async def cancel_and_read(connection, *args, **options):
        if next(requests) == number:
            scope.cancel()
        return await read_response(connection, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(EngineConnection, "read_response", cancel_and_read)
        for number in count(1):
            requests = count(1)
            with trio.CancelScope() as scope:
                await work(number)
            if not scope.cancel_called:
                assert number > 3, "it has hardly used the engine"
                return


def leftovers(host):
    containers = host.docker("ps", "--all", "--format={{.Names}}").stdout
    return (containers + host.docker("volume", "ls", "--quiet").stdout).decode().split()


async def test_a_cancelled_backup_verification_leaves_no_container_or_volume(
    engine, doomed_host, tmp_path
):
    storage = VolumeStorage(engine, VolumeLedger(tmp_path / "volumes.json"))
    containers = IsolatedContainers(engine, ImagePuller(engine), PayloadStore(tmp_path / "files"))
    service = task(mounts=(Mount(type="volume", source="data", target="/data"),))

    async def trial(attempt):
        prepared = await containers.prepare(f"trial-{attempt}", service)
        async with storage.work_folder() as work:
            (folder := work / "data").mkdir()
            async with storage.temporary_volumes({"data": folder}, attempt) as volumes:
                for _ in range(2):  # a second try replaces the container of the first
                    async with containers.created(prepared, Payloads(), volumes) as container_id:
                        await engine.start(container_id)

    await trial(0)  # what is asked only once would shift the numbers of the requests
    await cancel_at_each_request(trial)
    assert leftovers(doomed_host) == []


async def test_a_cancelled_postgres_tool_leaves_no_container(engine, doomed_host):
    runner = ProgramRunner(engine)

    async def run(number):
        program = Program(f"program-{number}", "true", (), {}, {}, {}, owner=(0, 0))
        await runner.run(DatabaseAccess(image="busybox:lab"), program)

    await run(0)
    await cancel_at_each_request(run)
    assert leftovers(doomed_host) == []
