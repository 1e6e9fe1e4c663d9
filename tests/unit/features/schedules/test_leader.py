"""The leader stores the end of a run's log, or the reason why there is none."""

from unittest import mock

import pytest
import trio
from swarmlet.errors import NotFound, Unavailable
from swarmlet.features.schedules import leader
from swarmlet.model.schedules.runs import JobRun, RunState, ScheduleCursor
from swarmlet.state.commands import FORMAT, UpdateSchedule
from swarmlet.state.store import full_change_set

from tests.fakes.nodes import feature_context, leader_context
from tests.unit.manager.rig import NOW, Rig


@pytest.mark.parametrize(
    ("answers", "log"),
    [
        ([Unavailable("w1 is down"), "done\n"], "done\n"),
        ([Unavailable("w1 is down")] * 4, "(no log: w1 is down)"),
        ([NotFound("no such container")], "(no log: the container was removed)"),
    ],
)
async def test_the_log_of_an_ended_run_is_stored(
    answers, log, nursery, autojump_clock, monkeypatch
):
    rig = Rig()
    await rig.proposer.adopt_format(FORMAT)
    await rig.node("w1")
    await rig.task("t1", "w1")
    run = JobRun(number=1, state=RunState.COMPLETE, started_at=NOW, task_id="t1", log=None)
    await rig.proposer.propose(
        UpdateSchedule(service_id="s1", expect=0, cursor=ScheduleCursor(), runs=(run,))
    )
    monkeypatch.setattr(leader, "read_log_tail", mock.AsyncMock(side_effect=answers))
    context = leader_context(replica=rig.replica, proposer=rig.proposer)
    collector = leader.JobLogCollector(context, feature_context(engine_of=mock.AsyncMock()))
    nursery.start_soon(collector.run)
    for _ in range(2):
        collector.observe(rig.replica.view, full_change_set(rig.replica.view))
    await trio.sleep(60)
    status = rig.replica.view.schedule("s1")
    assert (status.run(1).log, status.totals) == (log, {"complete": 1})
