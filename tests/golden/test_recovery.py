"""The states that each release could reach can begin a recovery on new machines."""

import pytest
from swarmlet.control.recovery import needs, progress, volumes
from swarmlet.features.recovery import opening
from swarmlet.model.recovery import RecoveryRequest
from swarmlet.runtime.clock import wall_clock
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import decode
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import Store

from tests.golden.test_formats import LEVELS, recorded


def states_of(level):
    for log in recorded(level)["logs"]:
        store = Store()
        for index, (data, _) in enumerate(log, start=1):
            fsm.apply(store, decode(data), index)
        if store.cluster and list(store.services()):
            yield snapshot.snapshot_store(store)()


@pytest.mark.parametrize("level", LEVELS)
async def test_a_released_state_is_restored_with_its_services_stopped(level):
    states = list(states_of(level))
    assert states
    for state in states:
        request = RecoveryRequest(
            source="old.swarm", state=state, taken="2026-03-01T03:00:00+00:00"
        )
        opened = await opening.open_backup(request, wall_clock())
        found = await opening.describe(opened)
        store = snapshot.read_backup(opening.encode_state(opened))
        assert found.services == len(list(snapshot.read_backup(state).services()))
        assert all(is_stopped(store, s) or s.spec.is_job for s in store.services())
        assert not any(map(needs.is_loading, volumes.lost_groups(store)))
        assert not progress.startable(store)
