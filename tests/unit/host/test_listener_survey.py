"""The listener survey queries a small cluster each time, and caches answers in a large one."""

from collections import Counter

import trio
from swarmlet.errors import Unavailable
from swarmlet.host.listener_survey import ANSWER_TTL, ListenerSurvey
from swarmlet.model.defaults import SIZE_STEP
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import DIAL_BURST, DIAL_RATE
from swarmlet.runtime.pacing import RateLimiter


class Nodes:
    """Fake nodes: n0 refuses, n1 hangs, and the others return their number of calls."""

    def __init__(self, count):
        self.peers = [Peer(f"n{number}", "") for number in range(count)]
        self.questions = Counter()
        self.directory, self._dials = self, RateLimiter(rate=DIAL_RATE, burst=DIAL_BURST)
        self.survey = ListenerSurvey(self)

    def handle(self, method, handler):
        pass

    async def live_nodes(self):
        return self.peers

    async def call(self, peer, _method, _request):
        await self._dials.wait()
        self.questions[peer.id] += 1
        if peer.id == "n0":
            raise Unavailable("no")
        if peer.id == "n1":
            await trio.sleep_forever()
        return [self.questions[peer.id]]


async def test_listeners_of_a_small_cluster_are_queried_each_time(autojump_clock):
    nodes = Nodes(3)
    assert await nodes.survey.listeners() == {"n2": [1]}
    assert await nodes.survey.listeners() == {"n2": [2]}


async def test_listeners_of_a_large_cluster_are_cached(autojump_clock):
    nodes = Nodes(SIZE_STEP)
    results = []

    async def create():
        results.append(await nodes.survey.listeners())

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(create)
    await create()
    assert [len(answers) for answers in results] == [SIZE_STEP - 2] * 6
    assert set(nodes.questions.values()) == {1}
    await trio.sleep(ANSWER_TTL)
    assert (await nodes.survey.listeners())["n2"] == [2]


async def test_later_surveys_query_the_nodes_that_earlier_ones_did_not_reach(autojump_clock):
    nodes = Nodes(1000)
    assert len(await nodes.survey.listeners()) < 400
    for _ in range(3):
        await trio.sleep(ANSWER_TTL)
        answers = await nodes.survey.listeners()
    assert len(answers) == 998
    del nodes.peers[500:]
    assert len(await nodes.survey.listeners()) == 498
