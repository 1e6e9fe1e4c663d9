"""Replays recorded requests of the Docker CLI to a real Swarm against swarmlet's API.

Identifiers and versions are replaced with those from swarmlet's responses. Each response must have
the recorded status, keys, types and error texts. ``DEVIATIONS`` lists the exceptions with reasons.
"""

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlencode

import msgspec
import trio
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.json_types import Json

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import FakeEngine, Visit, fake_engine
from tests.golden.swarm import NAMES, RecordedCall, conversation
from tests.unit.api.http_client import ask

#: Where our answers differ, and why they may.
DEVIATIONS: Final = {
    r"/version \.Components: 5 not 4": "swarmlet is one more component",
    r"/swarm/join: 200 not 503": "the fake cluster lets everybody in",
    r"/swarm/leave .*this message\.. not .*this message\. .$": "Docker ends it with a blank",
    r"\+(code|advice)$": "errors also have a code, and say how to go on",
    r"\+missing$": "a 404 also names what is missing, so that no client has to read the message",
    r"\.TLSInfo -": "the fake cluster has no real certificate (test_api_shapes compares one)",
    r"\.Description\b": "the fake node says little of itself (test_api_shapes compares it)",
    r"/networks/\w+ \.Containers: None": "the fake engine runs none of them (test_networks)",
    r"/services/create \+Warnings": "what Swarm stores in silence and no engine can do",
    r"/services/create \+WarningCauses": "the causes of those warnings, for swarmlet's commands",
    r"/update (\+WarningCauses|\.Warnings: \['with start-first)": (
        "Swarm lets two tasks write to one volume in silence"
    ),
    r"/networks\[\] \.Labels: {} not None": "no labels are {} wherever they came from",
    r"/tasks/ID: 404": "a task that only the lines of a log name, which are not replayed",
    r"\.Options -com\.docker\.network\.driver\.overlay\.vxlanid_list": "all networks share a VXLAN",
    r"\.(VirtualIPs|NetworksAttachments): 1 not 2": (
        "published ports lead to an address of the service's own network, if it is in one"
    ),
    r"/tasks: \d+ not \d+|/tasks\[\] (\.Status|\+NodeID)|\.Endpoint|UpdateStatus": (
        "the client polls while things happen, and in the fake cluster they happen at once"
    ),
}

#: For a recording, the path of a service that was created before it began.
MADE_BEFORE: Final = {"25b-service-logs": "/services/lg"}

_ID: Final = re.compile(r"\b[0-9a-z]{25}\b")


class Replay:
    """A client that sends the recorded requests, and compares the responses."""

    def __init__(self, api: Api) -> None:
        self._api = api
        #: Our identifier for each recorded one.
        self._ids: dict[str, str] = {}

    def _ours(self, text: str) -> str:
        return _ID.sub(lambda match: self._ids.get(match[0], match[0]), text)

    async def prepare(self, name: str) -> None:
        """Create the service that a recording expects to exist."""
        if name in MADE_BEFORE:
            path = "/v1.41" + MADE_BEFORE[name]
            shown = next(c.response for c in conversation(name) if c.path.partition("?")[0] == path)
            assert (await ask(self._api, "POST", "/services/create", shown["Spec"])).status == 201

    async def send(self, call: RecordedCall) -> list[str]:
        """Send one recorded request, and return how the response differs from the recorded one."""
        path, _, query = call.path.partition("?")
        target = self._ours(path)
        pairs = {key: self._ours(value) for key, value in parse_qsl(query)}
        if "version" in pairs:
            seen: Json = (await ask(self._api, "GET", target.removesuffix("/update"))).json
            pairs["version"] = str(seen["Version"]["Index"])
        body = call.request and self._ours(msgspec.json.encode(call.request).decode()).encode()
        reply = await ask(self._api, call.method, f"{target}?{urlencode(pairs)}", body)
        where = f"{call.method} {_ID.sub('ID', path.removeprefix('/v1.41'))}"
        if reply.status != call.status:
            return [f"{where}: {reply.status} not {call.status}: {reply.body!r}"]
        return list(self._differences(where, call.response, reply.json if reply.body else None))

    def _differences(self, where: str, theirs: Json, ours: Json) -> Iterator[str]:
        if isinstance(theirs, dict) and isinstance(ours, dict):
            yield from (f"{where} -{key}" for key in theirs.keys() - ours.keys())
            yield from (f"{where} +{key}" for key in ours.keys() - theirs.keys())
            for key in theirs.keys() & ours.keys():
                yield from self._differences(f"{where} .{key}", theirs[key], ours[key])
        elif isinstance(theirs, list) and isinstance(ours, list):
            yield from self._differences_of_lists(where, theirs, ours)
        elif _kind(theirs) != _kind(ours):
            yield f"{where}: {ours!r} not {theirs!r}"
        elif isinstance(theirs, str) and _ID.fullmatch(theirs):
            self._ids[theirs] = ours
        elif where.endswith(".message") and _ID.sub("ID", theirs) != _ID.sub("ID", ours):
            yield f"{where}: {ours!r} not {theirs!r}"

    def _differences_of_lists(
        self, where: str, theirs: list[Json], ours: list[Json]
    ) -> Iterator[str]:
        if len(theirs) != len(ours):
            yield f"{where}: {len(ours)} not {len(theirs)}"
        named = self._named(ours)
        for name, item in self._named(theirs).items():
            if name in named:
                yield from self._differences(f"{where}[]", item, named[name])

    def _named(self, items: list[Json]) -> dict[str, Json]:
        """Items by a key that is the same in both clusters, without tasks that were shut down."""
        return {
            self._name(item): item
            for item in reversed(items)
            if not isinstance(item, dict) or item.get("DesiredState") != "shutdown"
        }

    def _name(self, item: Json) -> str:
        if not isinstance(item, dict):
            return str(type(item))
        of = item.get("Network", item)
        name = of.get("Name") or (of.get("Spec") or {}).get("Name")
        return self._ours(str((name, item.get("ServiceID"), item.get("Slot"))))


def without_polls(calls: list[RecordedCall]) -> list[RecordedCall]:
    """Reduce repeated GET requests between two writes to their first and last occurrence."""
    kept: list[RecordedCall] = []
    polls: dict[str, RecordedCall] = {}
    for call in calls:
        if call.method != "GET":
            kept += [*polls.values(), call]
            polls.clear()
        elif call.path in polls:
            polls[call.path] = call
        else:
            kept.append(call)
            polls[call.path] = call
    return kept + list(polls.values())


def _kind(value: Json) -> type:
    """The type of a value; a whole number may be written as 0 or 0.0."""
    return float if type(value) is int else type(value)


def script_engine(engine: FakeEngine) -> None:
    """Script the fake engine with the recorded responses that the API passes through."""

    async def answer(body: Json, visit: Visit) -> None:
        nothing = isinstance(body, list) and "filters=" in visit.target
        await visit.answer(200, msgspec.json.encode([] if nothing else body))

    version, info = conversation("00-version")[-1], conversation("01-info-inactive")[-1]
    networks = next(
        c.response for c in conversation("15-network-inspect-ls") if c.path.endswith("/networks")
    )
    local = [network for network in networks if network["Scope"] == "local"]
    engine.scripts["/version"] = partial(answer, version.response)
    engine.scripts["/v1.41/info"] = partial(answer, info.response)
    engine.scripts["/v1.41/networks"] = partial(answer, local)


async def replay(folder: Path) -> dict[str, list[str]]:
    """Replay all recordings in order, and return the differences of each."""
    differences_by_name: dict[str, list[str]] = {}
    async with fake_engine(folder / "engine.sock") as engine:
        script_engine(engine)
        client = Replay(
            Api(
                FakeBackend(active=False, works=True),
                EngineHttpClient(unix_connector(engine.path)),
                FEATURE_ROUTES,
            )
        )
        for name in NAMES:
            await client.prepare(name)
            differences_by_name[name] = [
                d for call in without_polls(conversation(name)) for d in await client.send(call)
            ]
    return differences_by_name


def test_answers_have_the_shape_of_a_real_swarms(tmp_path):
    differences_by_name = trio.run(replay, tmp_path)
    unexplained = {
        f"{name}: {difference}"
        for name, differences in differences_by_name.items()
        for difference in differences
        if not any(re.search(known, difference) for known in DEVIATIONS)
    }
    assert "50-leave" in differences_by_name
    assert sorted(unexplained) == []
