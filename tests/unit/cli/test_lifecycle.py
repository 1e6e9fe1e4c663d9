"""What may start a service while a recovery stands still: against the real API and leader."""

from functools import partial

import pytest
import trio
from swarmlet.client.api import RemoteError
from swarmlet.model.objects import TaskState
from swarmlet.model.recovery import Recovery
from swarmlet.state.commands import PutRecovery, SetStopped

from tests.unit.cli.stacks.test_versions import cluster, error_of

__all__ = ["cluster"]


@pytest.fixture
def run(cluster):
    """Runs a command line, and checks its exit status."""

    async def run(line, status=0):
        result = await trio.to_thread.run_sync(partial(cluster.cli, *line.split()))
        assert result.status == status, result.err
        return result

    return run


def running(cluster):
    tasks = cluster.store.tasks()
    return {t.id: t.service_name for t in tasks if t.status.state is TaskState.RUNNING}


def running_names(cluster):
    return sorted(running(cluster).values())


async def test_only_force_starts_a_service_whose_data_a_recovery_lacks(cluster, run):
    await run("service update --mount-add type=bind,src=/srv/rows,dst=/rows shop_worker")
    world = cluster.world
    stops = (SetStopped(id=service.id, is_stopped=True) for service in cluster.store.services())
    recovery = Recovery(source="/place", taken_at=1, began_at=world.now, request_id="r")
    world.ok(*stops, PutRecovery(recovery=recovery))
    assert "once its data is back" in (await run("service update -d -q --env-add A=1 shop_web")).err
    index = cluster.store.index
    refused = [await cluster.deploy(web="app:2", worker="app:2")]
    refused += [await run(line, refused[0].status) for line in ("start shop", "restart shop")]
    for result in refused:
        assert "no backup has its folder /srv/rows" in error_of(result)
        assert "swarmlet start --force shop_worker" in error_of(result)
    with pytest.raises(RemoteError, match="stays stopped"):
        await trio.to_thread.run_sync(
            cluster.cli.app().client.post, "/swarmlet/services/shop_worker/start"
        )
    assert cluster.store.index == index
    await run("start --force shop_worker")
    assert (await cluster.deploy()).status == 0
    assert running_names(cluster) == ["shop_web", "shop_worker"]
