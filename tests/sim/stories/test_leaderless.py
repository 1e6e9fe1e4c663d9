"""Stories of the message that a manager sends itself when it has no leader."""

import json
from collections import defaultdict
from contextlib import asynccontextmanager

import trio
from swarmlet.features.notifications import sender
from swarmlet.model.notifications.records import DeliveryResult
from swarmlet.runtime.clock import SECOND

from tests.sim.cluster.edges import here
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec


class Receivers:
    """``answers`` has a result for the names of those that fail."""

    def __init__(self):
        self.answers = {}
        self.requests = defaultdict(list)
        self.accepted = defaultdict(list)

    async def receive(self, url, request):
        name = url.split("/")[2]
        message = json.loads(request.body or "{}")
        self.requests[name].append(message)
        if name in self.answers:
            return self.answers[name]
        self.accepted[name] += (p | {"From": here().name} for p in message.get("Problems", ()))
        return DeliveryResult(ok=True, answer="HTTP 200")

    def told(self, name="chat"):
        """The status, subject and sender of each message about a lack of a leader."""
        lacks = (p for p in self.accepted[name] if p["Kind"] == "quorum-lost")
        return [(p["Status"], p["Object"], p["From"]) for p in lacks]


@asynccontextmanager
async def receiving(world, **forms):
    receivers = Receivers()
    with replaced([(sender, "send_request", receivers.receive)]):
        for name, form in (forms or {"chat": "json"}).items():
            body = {"Name": name, "URL": f"http://{name}/", "Form": form}
            await world.request("POST", "/swarmlet/receivers/create", body)
        await trio.sleep(1)
        yield receivers
        for name in forms or ["chat"]:
            await world.request("DELETE", f"/swarmlet/receivers/{name}")


async def silence(world, seconds, machine):
    body = {"Scope": "node", "Name": machine.name, "Duration": seconds * SECOND}
    await world.request("POST", "/swarmlet/silences/create", body)
    await trio.sleep(1)


@story(managers=3)
async def test_a_manager_without_quorum_notifies_once_and_the_next_leader_reports_the_recovery(
    world, n1, n2, n3
):
    async with receiving(world, chat="json", late="json", beat="heartbeat") as receivers:
        receivers.answers["late"] = DeliveryResult(ok=False, answer="HTTP 503")
        n1.power_off()
        n3.power_off()
        await trio.sleep(115)
        beats = len(receivers.requests["beat"])
        assert not receivers.told()
        await trio.sleep(20)
        (problem,) = receivers.accepted["chat"]
        assert (problem["Title"], problem["Severity"]) == ("manager n2 has no leader", "outage")
        assert problem["Reason"].startswith("it reaches 1 of 3 managers, and 2 are needed")
        assert problem["Advice"].startswith("start n1, n3,")
        receivers.answers.clear()
        await trio.sleep(115)
        assert receivers.told() == receivers.told("late") == [("problem", "n2", "n2")]
        assert len({message["ID"] for message in receivers.requests["late"]}) == 1
        assert len(receivers.requests["beat"]) == beats
        n1.power_on()
        n3.power_on()
        await world.until(lambda: len(receivers.accepted["chat"]) > 1, every=1)
        end = receivers.accepted["chat"][1]
        assert (end["ID"], end["Status"]) == (problem["ID"], "resolved")


@story(managers=3)
async def test_a_manager_that_boots_alone_reports_no_leader_until_a_new_cluster_is_forced(
    world, n1, n2, n3
):
    async with receiving(world) as receivers:
        # A power cut hides the very last commit until there is a leader again.
        await world.create(service_spec("web", "serves:1", 1))
        for machine in (n1, n2, n3):
            machine.power_off()
        await trio.sleep(5)
        n2.power_on()
        await world.until(receivers.told, within=150, every=1)
        await world.operator.force_new_cluster()
        await world.until(lambda: len(receivers.told()) > 1, every=1)
        assert receivers.told() == [("problem", "n2", "n2"), ("resolved", "n2", "n2")]
    n1.power_on()
    n3.power_on()


@story(managers=3)
async def test_a_message_that_a_cut_off_manager_could_not_send_is_dropped(world, n3):
    async with receiving(world) as receivers:
        receivers.answers["chat"] = DeliveryResult(ok=False, answer="no route")
        with world.isolated(n3):
            await trio.sleep(130)
        assert "n3 has no leader" in str(receivers.requests["chat"])
        await world.until(world.is_settled)
        receivers.answers.clear()
        await trio.sleep(65)
        assert receivers.accepted["chat"]
        assert not receivers.told()


@story(managers=2)
async def test_the_message_about_a_missing_leader_waits_for_the_end_of_planned_work(world, n2):
    async with receiving(world) as receivers:
        await silence(world, 150, n2)
        n2.power_off()
        await trio.sleep(140)
        assert not receivers.told()
        await world.until(receivers.told, within=30, every=1)
        n2.power_on()
