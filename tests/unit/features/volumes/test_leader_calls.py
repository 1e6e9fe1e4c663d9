"""What the leader makes of a node that cannot pull a database's image, or fetch its backup."""

from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.errors import FailedPrecondition, Unavailable
from swarmlet.features.volumes import database_calls
from swarmlet.features.volumes.leader import VolumeController
from swarmlet.features.volumes.messages import ImageNeeded, RequestRefused, error_reply
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.records import OperationKind
from swarmlet.model.volumes.requests import FetchVolumes
from swarmlet.rpc.core.messages import Peer

from tests.fakes.nodes import feature_context, leader_context
from tests.unit.control.volumes.cluster import operation
from tests.unit.control.volumes.test_trial_replays import BACKUPS, started
from tests.unit.features.volumes.test_backup_versions import REQUEST

FAILURE = error_reply(FailedPrecondition("it has failed"))


def leader_with(*answers):
    """A leader whose calls of nodes get these answers, in turn."""
    nodes = mock.AsyncMock()
    nodes.directory.live_nodes.return_value = [Peer("n2", "address")]
    nodes.call.side_effect = answers
    return VolumeController(leader_context(), feature_context(nodes=nodes), mock.AsyncMock(), {})


async def test_a_copy_goes_on_without_the_databases_image_but_a_replay_does_not():
    world = started()
    request = replace(REQUEST, database=DatabaseAccess())

    async def with_image(kind):
        op = operation(kind, "n2")
        return await leader_with(FAILURE)._with_image(world.store, world.group(), op, request)

    assert await with_image(OperationKind.COPY) == request
    with pytest.raises(FailedPrecondition, match="it has failed"):
        await with_image(OperationKind.REPLAY)


@pytest.mark.parametrize(("shipping", "is_refused"), [(None, False), (Unavailable("away"), True)])
async def test_a_failed_trial_is_not_held_against_a_backup_while_its_store_is_away(
    shipping, is_refused
):
    world = started(**BACKUPS)
    [request] = (each for each in world.trials if isinstance(each, FetchVolumes))
    op = operation(OperationKind.REPLAY, "n2")
    with pytest.raises(FailedPrecondition, match="it has failed") as failure:
        await leader_with(FAILURE, shipping)._fetch(world.store, world.group(), op, request)
    assert isinstance(failure.value, RequestRefused) is is_refused


async def test_no_image_is_pulled_for_a_restore_that_replays_no_log():
    pull, call = mock.AsyncMock(), mock.AsyncMock(side_effect=ImageNeeded("the way out", "pg:15"))
    with pytest.raises(ImageNeeded):
        await database_calls.fetch(REQUEST, None, pull, call)
    pull.assert_not_called()
