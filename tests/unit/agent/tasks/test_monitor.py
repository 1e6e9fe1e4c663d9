"""How unanswered pings and failed container listings add up to an engine's downtime."""

import pytest
import trio
from swarmlet.agent.tasks.monitor import PROBE_EVERY, PROBE_TIMEOUT, EngineMonitor
from swarmlet.errors import EngineError, EngineUnavailable

from tests.waiting import eventually


class FakeEngine:
    """An engine whose pings can be delayed or made to fail."""

    def __init__(self) -> None:
        self.pings = 0
        self.delay = 0.0
        self.gone = False
        self.error: Exception | None = None

    async def ping(self) -> None:
        self.pings += 1
        await trio.sleep(self.delay)
        if self.gone:
            raise EngineUnavailable("connection refused")
        if self.error is not None:
            raise self.error


class Rig:
    """A fake engine, its monitor, and the number of missed pings."""

    def __init__(self) -> None:
        self.engine = FakeEngine()
        self.misses = 0
        self.monitor = EngineMonitor(self.engine, missed=self._missed)

    def _missed(self) -> None:
        self.misses += 1


@pytest.fixture
async def rig(nursery):
    """A monitored engine that has answered once."""
    rig = Rig()
    nursery.start_soon(rig.monitor.watch)
    await trio.sleep(1)
    return rig


async def test_a_healthy_engine_is_pinged_rarely_and_has_no_downtime(rig, autojump_clock):
    await trio.sleep(600)
    assert not rig.monitor.downtime()
    assert rig.engine.pings <= 600 / PROBE_EVERY + 2
    assert rig.misses == 0


async def test_a_hung_engine_is_down_until_it_answers_a_ping(rig, autojump_clock):
    """The downtime counts from the first unanswered ping."""
    rig.engine.delay = 1e9
    await eventually(lambda: rig.monitor.downtime() > 0)
    assert rig.misses == 1
    assert rig.monitor.downtime() >= PROBE_TIMEOUT
    await trio.sleep(30)
    assert rig.monitor.downtime() >= 30
    rig.engine.delay = 0
    await trio.sleep(PROBE_TIMEOUT + 2)
    assert not rig.monitor.downtime()


async def test_a_busy_engine_is_not_taken_for_a_hung_one(rig, autojump_clock):
    rig.engine.delay = PROBE_TIMEOUT * 0.9
    for _ in range(600):
        await trio.sleep(1)
        assert not rig.monitor.downtime()
    assert rig.misses == 0


async def test_an_unreachable_engine_is_down_at_once_and_pinged_more_often(rig, autojump_clock):
    rig.engine.gone = True
    await eventually(lambda: rig.monitor.downtime() > 0)
    assert rig.monitor.downtime() < 1
    pings_before = rig.engine.pings
    await trio.sleep(PROBE_EVERY)
    assert rig.engine.pings > pings_before + 2


async def test_a_broken_event_stream_triggers_a_ping_at_once(rig, autojump_clock):
    pings_before = rig.engine.pings
    rig.monitor.mark_suspect()
    await trio.sleep(0.1)
    assert rig.engine.pings == pings_before + 1
    assert not rig.monitor.downtime()


async def test_an_error_response_to_a_ping_is_no_downtime(rig, autojump_clock):
    rig.engine.error = EngineError("a plugin is missing", status=500)
    await trio.sleep(60)
    assert not rig.monitor.downtime()


async def test_an_engine_that_answers_pings_but_cannot_list_containers_is_down(rig, autojump_clock):
    """This happens with a deadlock inside the engine, which can then run nothing."""
    began = trio.current_time()
    await trio.sleep(30)
    rig.monitor.record_failure(began)
    await trio.sleep(30)
    assert rig.monitor.downtime() >= 60
    rig.monitor.record_success()
    assert not rig.monitor.downtime()


async def test_listings_that_failed_during_an_outage_do_not_prolong_the_downtime(
    rig, autojump_clock
):
    """Otherwise the time that a restarted engine needs for many containers would count too."""
    rig.engine.gone = True
    await eventually(lambda: rig.monitor.downtime() > 0)
    rig.monitor.record_failure(trio.current_time())
    rig.engine.gone = False
    await eventually(lambda: not rig.monitor.downtime())


async def test_a_suspension_of_the_daemon_does_not_count_as_engine_downtime(rig, autojump_clock):
    """The ping was in flight meanwhile, so only its timeout counts."""
    rig.engine.delay = 1e9
    await eventually(lambda: rig.engine.pings > 1)
    autojump_clock.jump(60)
    await eventually(lambda: rig.monitor.downtime() > 0)
    assert rig.monitor.downtime() < PROBE_TIMEOUT + 1
