"""The leader's senders, with receivers that fail."""

import json
from collections import defaultdict
from unittest import mock

import pytest
import trio
from swarmlet.errors import LeaderTimeout
from swarmlet.features.notifications import sender
from swarmlet.features.notifications.leader import NotificationLeader
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.manager.loops import feed_changes
from swarmlet.model.notifications.records import (
    MAX_SILENCE,
    DeliveryResult,
    Notification,
    NotificationReceiver,
    Silence,
    SilenceScope,
)
from swarmlet.state.commands import FORMAT, AddReceiver, DeleteReceiver, PutSilence

from tests.fakes.nodes import feature_context, leader_context
from tests.fakes.rehearsal import rehearse
from tests.unit.features.notifications.test_forms import entry
from tests.unit.manager.rig import NOW, Rig

OK = DeliveryResult(ok=True, answer="HTTP 200")


class Leadership(Rig):
    """A leader with notifications. ``answers`` has a result for each URL; None never answers."""

    def __init__(self):
        super().__init__()
        self.problems, self.answers, self.requests = [], {}, defaultdict(list)
        self.finder = mock.Mock(ProblemFinder)
        self.finder.find.side_effect = lambda _: self.problems
        context = leader_context(replica=self.replica, proposer=self.proposer, now=lambda: NOW)
        self.notifications = NotificationLeader(context, feature_context(parts=[self.finder]))

    async def send_request(self, url, request):
        self.requests[url].append(request.body and json.loads(request.body)["Title"][10:11])
        return self.answers.get(url, OK) or await trio.sleep_forever()

    async def add(self, name, form="json"):
        receiver = NotificationReceiver(name=name, url=name, form=form)
        await self.proposer.propose(AddReceiver(receiver=receiver))

    async def report(self, *names):
        for name in names:
            self.problems.append(entry(name).problem)
            await trio.sleep(90)


@pytest.fixture
async def leader(nursery, monkeypatch):
    leader = Leadership()
    monkeypatch.setattr(sender, "send_request", leader.send_request)
    await leader.proposer.adopt_format(FORMAT)
    nursery.start_soon(feed_changes, leader.replica, [leader.notifications])
    nursery.start_soon(leader.notifications.run)
    return leader


async def test_a_failing_receiver_delays_no_other_and_gets_its_messages_later_in_order(
    leader, autojump_clock
):
    leader.answers = {"away": DeliveryResult(ok=False, answer="HTTP 404"), "slow": None}
    for name in ("away", "good", "slow"):
        await leader.add(name)
    await leader.report("a", "b", "c")
    assert (leader.requests["good"], set(leader.requests["away"])) == (["a", "b", "c"], {"a"})
    samples = [sample.value for sample in leader.notifications.metrics()]
    assert (samples[0] > 0, samples[1:4]) == (True, [3, 0, 0])
    index = leader.replica.view.index
    await trio.sleep(600)
    assert leader.replica.view.index == index
    del leader.answers["away"], leader.requests["away"]
    await trio.sleep(70)
    assert leader.requests["away"] == ["a", "b", "c"]
    assert not leader.replica.view.receivers["away"].failing_since


async def test_a_receivers_http_error_is_stored_again_only_if_its_status_code_changes(
    leader, autojump_clock
):
    await leader.add("hook")
    stored = []
    for status, answer in [(502, "page 1"), (502, "page 2"), (404, "page 3"), (0, "a"), (0, "b")]:
        leader.answers["hook"] = DeliveryResult(ok=False, answer=answer, status=status)
        await leader.report(answer)
        stored.append(leader.replica.view.receivers["hook"].error)
    assert stored == ["page 1", "page 1", "page 3", "a", "b"]


async def test_retry_after_is_obeyed(leader, autojump_clock):
    leader.answers["hook"] = DeliveryResult(ok=False, answer="HTTP 429", retry_after=600)
    await leader.add("hook")
    await leader.report("a")
    await trio.sleep(500)
    assert leader.requests["hook"] == ["a"]


async def test_nothing_is_sent_without_a_confirmed_quorum(leader, autojump_clock):
    await leader.add("beat", "heartbeat")
    await leader.add("hook")
    await trio.sleep(179)
    assert len(leader.requests.pop("beat")) == 3
    with mock.patch.object(leader.proposer, "barrier", side_effect=LeaderTimeout):
        await leader.report("a")
        assert not leader.requests
    await trio.sleep(15)
    assert leader.requests.keys() == {"beat", "hook"}


@pytest.mark.parametrize(("length", "stays"), [(MAX_SILENCE, True), (2 * MAX_SILENCE, False)])
async def test_only_a_silence_from_a_clock_far_ahead_is_ended(
    leader, autojump_clock, length, stays
):
    silence = Silence(scope=SilenceScope.CLUSTER, until=NOW + length)
    await leader.proposer.propose(PutSilence(silence=silence))
    await leader.add("hook")
    await leader.report("a")
    assert (bool(leader.replica.view.silences), not leader.requests) == (stays, stays)


async def test_nothing_is_checked_without_a_receiver(leader, autojump_clock):
    await trio.sleep(100)
    leader.finder.refresh.assert_not_called()
    await leader.add("hook")
    await trio.sleep(100)
    await leader.proposer.propose(DeleteReceiver(name="hook"))
    await trio.sleep(1)
    checks = leader.finder.refresh.call_count
    await trio.sleep(100)
    assert leader.finder.refresh.call_count == checks > 0


async def test_a_rehearsal_sends_no_message_and_no_heartbeat(nursery, monkeypatch, autojump_clock):
    """Its heartbeat would hide the death of the real cluster."""
    leader = Leadership()
    monkeypatch.setattr(sender, "send_request", leader.send_request)
    await leader.proposer.adopt_format(FORMAT)
    await leader.proposer.propose(rehearse(leader.replica.view))
    await leader.add("beat", "heartbeat")
    await leader.add("hook")
    index = leader.replica.view.index
    nursery.start_soon(feed_changes, leader.replica, [leader.notifications])
    nursery.start_soon(leader.notifications.run)
    await leader.report("a", "b")
    assert leader.replica.view.index == index, "no message waits, and no receiver has failed"
    receiver = leader.replica.view.receivers["hook"]
    result = await sender.send_message(leader.replica.view, receiver, Notification(at=NOW))
    assert (result.ok, leader.requests) == (False, {})
