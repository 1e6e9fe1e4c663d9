"""What a node finds out about a task before another task stops for it."""

import pytest
from msgspec.structs import replace
from swarmlet.agent.tasks import start_checks
from swarmlet.errors import PreparationFailed
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import BindOptions, ContainerSpec, Mount, TaskSpec
from swarmlet.rpc.core.messages import Assignment


def mounting(mount):
    return Assignment(
        task_id="t",
        service_id="s",
        service_name="db",
        slot=1,
        node_id="n",
        spec=TaskSpec(container_spec=ContainerSpec(image="db:1", mounts=(mount,))),
        desired=TaskState.RUNNING,
        state=TaskState.RUNNING,
    )


async def test_a_missing_bind_source_fails_a_task_unless_the_engine_would_create_it(tmp_path):
    mount = Mount(type="bind", source=str(tmp_path / "conf"), target="/conf")
    with pytest.raises(PreparationFailed, match=r"service db needs the bind source .*/conf"):
        await start_checks.require_bind_sources(mounting(mount))
    created = replace(mount, bind_options=BindOptions(create_mountpoint=True))
    await start_checks.require_bind_sources(mounting(created))
    (tmp_path / "conf").mkdir()
    await start_checks.require_bind_sources(mounting(mount))
