"""The leader stores the end of a run's log, or the reason why there is none."""

from unittest import mock

import pytest
import trio
from swarmlet.errors import NotFound, Unavailable
from swarmlet.manager.job_logs import JobLogCollector
from swarmlet.model.job_runs import JobRun, RunState, ScheduleCursor
from swarmlet.state.commands import FORMAT, UpdateSchedule

from tests.unit.manager.rig import NOW, Rig


@pytest.mark.parametrize(
    ("answers", "log"),
    [
        ([Unavailable("w1 is down"), "done\n"], "done\n"),
        ([Unavailable("w1 is down")] * 4, "(no log: w1 is down)"),
        ([NotFound("no such container")], "(no log: the container was removed)"),
    ],
)
async def test_the_log_of_an_ended_run_is_stored(answers, log, nursery, autojump_clock):
    rig = Rig()
    await rig.proposer.adopt_format(FORMAT)
    await rig.node("w1")
    await rig.task("t1", "w1")
    run = JobRun(number=1, state=RunState.COMPLETE, started_at=NOW, task_id="t1", log=None)
    await rig.proposer.propose(
        UpdateSchedule(service_id="s1", expect=0, cursor=ScheduleCursor(), runs=(run,))
    )
    collector = JobLogCollector(rig.replica, rig.proposer, mock.AsyncMock(side_effect=answers))
    nursery.start_soon(collector.run)
    collector.notify(["s1", "s1", "other"])
    await trio.sleep(60)
    status = rig.replica.view.schedule("s1")
    assert (status.run(1).log, status.totals) == (log, {"complete": 1})
