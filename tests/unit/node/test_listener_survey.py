"""A small cluster is asked for each service. A large one costs one question a node a minute."""

from collections import Counter

import trio
from swarmlet.errors import Unavailable
from swarmlet.model.defaults import SIZE_STEP
from swarmlet.node.listener_survey import ANSWER_TTL, ListenerSurvey
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime.pacing import RateLimiter


class Nodes:
    """n0 refuses and n1 hangs. The others answer with the number of questions that they got."""

    def __init__(self, count):
        self.peers = [Peer(f"n{number}", "") for number in range(count)]
        self.questions = Counter()
        self.survey = ListenerSurvey(self.list, self.ask, RateLimiter(rate=200, burst=8))

    async def list(self):
        return self.peers

    async def ask(self, peer):
        self.questions[peer.id] += 1
        if peer.id == "n0":
            raise Unavailable("no")
        if peer.id == "n1":
            await trio.sleep_forever()
        return [self.questions[peer.id]]


async def test_a_small_cluster_is_asked_each_time(autojump_clock):
    nodes = Nodes(3)
    assert await nodes.survey.listeners() == {"n2": [1]}
    assert await nodes.survey.listeners() == {"n2": [2]}


async def test_services_of_a_large_cluster_share_the_answers(autojump_clock):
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


async def test_later_calls_reach_the_nodes_for_which_time_was_up(autojump_clock):
    nodes = Nodes(1000)
    assert len(await nodes.survey.listeners()) < 400
    for _ in range(3):
        await trio.sleep(ANSWER_TTL)
        answers = await nodes.survey.listeners()
    assert len(answers) == 998
    del nodes.peers[500:]
    assert len(await nodes.survey.listeners()) == 498
