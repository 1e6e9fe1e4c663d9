"""What needs a real socket, or a leader that stands still between two requests of a deployment."""

import json

import pytest
import trio
from swarmlet.cli.stacks import deploy
from swarmlet.cli.stacks.older_rollout import RecordedDeployment

from tests.unit.cli.served import DEPLOY, run, served_cluster, write_file


@pytest.fixture
async def cluster(tmp_path, nursery, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with served_cluster(tmp_path, nursery) as cluster:
        write_file(cluster, web={})
        await run(cluster, f"{DEPLOY} shop")
        yield cluster


async def test_the_stack_history_names_the_local_user_who_has_deployed(cluster):
    version = json.loads(await run(cluster, "stack history --format=json shop"))
    assert version["Author"]["User"]


@pytest.mark.parametrize(("option", "status"), [("--no-atomic", 0), ("--atomic", 9)])
async def test_with_older_managers_a_deployment_says_that_another_began_just_before_its_end(
    cluster, monkeypatch, option, status
):
    monkeypatch.setattr(deploy, "read_turns", lambda *_: None)
    mark_succeeded = RecordedDeployment.mark_succeeded

    def after_another(record: RecordedDeployment) -> None:
        trio.from_thread.run_sync(cluster.world.begin)
        mark_succeeded(record)

    monkeypatch.setattr(RecordedDeployment, "mark_succeeded", after_another)
    result = await trio.to_thread.run_sync(cluster.cli, *DEPLOY.split(), option, "shop")
    assert result.status == status
    assert "somebody else changed shop during this deployment" in result.err
