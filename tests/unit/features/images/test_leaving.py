"""A node leaves only if others have its images, or if it reaches no manager."""

from types import SimpleNamespace

import pytest
import trio
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.errors import FailedPrecondition, NoQuorum
from swarmlet.features.images.messages import AwaitHandOver, ImageProgress
from swarmlet.features.images.node import NodeImages
from swarmlet.rpc.channel import ConnectionLost
from trio.testing import wait_all_tasks_blocked

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.logs import capture_logs

NO_QUORUM = NoQuorum(reachable=1, needed=2)
NO_CONNECTION = ConnectionLost("connection refused")
COPYING = ImageProgress(pending=True)
SILENCE = None


@pytest.fixture
async def leave(tmp_path, nursery, mock_clock):
    """Lets a worker leave while the managers give these answers. Returns what it has logged.

    pytest-trio uses ``mock_clock`` only for a test that asks for it too.
    """
    nodes = NodeNetwork(nursery, "w1").add("w1")
    agent = SimpleNamespace(listen_port=1, puller=ImagePuller(None))
    context = feature_context(nodes=nodes, directory=tmp_path, agent=agent, manager=lambda: None)
    images = NodeImages(context)
    images.cleaner.run = trio.sleep_forever
    nursery.start_soon(images.run)
    await wait_all_tasks_blocked()
    folder = (await images.service()).store.blobs.folder

    async def run(*answers, force=False, has_image=True):
        remaining = list(answers)

        async def call_manager(_method, request, **_):
            if not isinstance(request, AwaitHandOver):
                raise NO_CONNECTION
            answer = remaining.pop(0)
            if answer is SILENCE:
                mock_clock.jump(100)
                await trio.sleep_forever()
            if isinstance(answer, Exception):
                raise answer
            return answer

        nodes.call_manager = call_manager
        if has_image:
            (folder / "layer").touch()
        with capture_logs() as logs:
            await images.before_leave(force=force)
        return [entry["event"] for entry in logs]

    return run


@pytest.mark.parametrize(
    "answers",
    [[NO_QUORUM], [COPYING, NO_CONNECTION], [COPYING, SILENCE]],
    ids=["no quorum", "the leader is lost halfway", "the leader falls silent"],
)
async def test_a_node_whose_images_cannot_be_copied_to_others_leaves_only_by_force(
    leave, answers, mock_clock
):
    with pytest.raises(FailedPrecondition) as refusal:
        await leave(*answers)
    assert "--force deletes the images" in refusal.value.advice
    assert "images-not-handed-over" in await leave(*answers, force=True)


@pytest.mark.parametrize("answer", [NO_CONNECTION, SILENCE])
async def test_a_node_that_reaches_no_manager_leaves_without_handing_over_its_images(
    leave, answer, mock_clock
):
    assert "images-not-handed-over" in await leave(answer)


async def test_a_node_with_an_empty_store_leaves_a_cluster_without_a_quorum(leave):
    assert "images-not-handed-over" in await leave(NO_QUORUM, has_image=False)
