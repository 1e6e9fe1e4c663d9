"""The recorded conversations of the stock client with a real Swarm, held again with our API.

What the client said is said again, with identifiers and versions as our answers gave them. Each
answer must be equal in shape: status, keys, types, and the texts of errors. Where one is not, it is
listed here with the reason.
"""

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

import msgspec
import pytest
import trio
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import FakeEngine, Visit, fake_engine
from tests.golden.test_api_shapes import TRACES
from tests.unit.api.http_client import ask

Json = Any

pytestmark = pytest.mark.skipif(not TRACES.is_dir(), reason="needs recordings in $SWARMLET_TRACES")

#: Paths that are not compared, and why.
ELSEWHERE: Final = {
    "/events": "so is this stream",
    "/logs": "streams have tests of their own (test_logs, tests/e2e)",
    "/distribution/": "the engine's, passed on",
    "/_ping": "headers, not a body (test_system_routes)",
}

#: Where our answers differ, and why they may.
DEVIATIONS: Final = {
    r"/version \.Components: 5 not 4": "swarmlet is one more component",
    r"/swarm/join: 200 not 503": "the fake cluster lets everybody in",
    r"/swarm/leave .*this message\.. not .*this message\. .$": "Docker ends it with a blank",
    r"\+(code|advice)$": "errors also have a code, and say how to go on",
    r"\.TLSInfo -": "the fake cluster has no real certificate (test_api_shapes compares one)",
    r"\.Description\b": "the fake node says little of itself (test_api_shapes compares it)",
    r"/networks/\w+ \.Containers: None": "the fake engine runs none of them (test_networks)",
    r"/services/create \+Warnings": "what Swarm stores in silence and no engine can do",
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

#: Services that were made between recordings: the conversation that shows them first.
MADE_BEFORE: Final = {"25b-service-logs": "/services/lg"}

_ID: Final = re.compile(r"\b[0-9a-z]{25}\b")


class Replay:
    """A client that says what the recorded one said, and compares the answers."""

    def __init__(self, api: Api) -> None:
        self._api = api
        #: Our identifier for each recorded one.
        self._ids: dict[str, str] = {}

    def _ours(self, text: str) -> str:
        return _ID.sub(lambda match: self._ids.get(match[0], match[0]), text)

    async def prepare(self, name: str) -> None:
        """Make what a conversation takes for granted."""
        if name in MADE_BEFORE:
            path = "/v1.41" + MADE_BEFORE[name]
            shown = next(c["resp"] for c in conversation(name) if c["p"].partition("?")[0] == path)
            assert (await ask(self._api, "POST", "/services/create", shown["Spec"])).status == 201

    async def say(self, call: Json) -> list[str]:
        """Make one call; returns how its answer differs."""
        path, _, query = call["p"].partition("?")
        target = self._ours(path)
        pairs = {key: self._ours(value) for key, value in parse_qsl(query)}
        if "version" in pairs:
            seen: Json = (await ask(self._api, "GET", target.removesuffix("/update"))).json
            pairs["version"] = str(seen["Version"]["Index"])
        body = call["req"] and self._ours(msgspec.json.encode(call["req"]).decode()).encode()
        reply = await ask(self._api, call["m"], f"{target}?{urlencode(pairs)}", body)
        where = f"{call['m']} {_ID.sub('ID', path.removeprefix('/v1.41'))}"
        if any(part in path for part in ELSEWHERE):
            return []
        if reply.status != call["st"]:
            return [f"{where}: {reply.status} not {call['st']}: {reply.body!r}"]
        return list(self._differences(where, call["resp"], reply.json if reply.body else None))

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
        for name, one in self._named(theirs).items():
            if name in named:
                yield from self._differences(f"{where}[]", one, named[name])

    def _named(self, items: list[Json]) -> dict[str, Json]:
        """Items by what tells them from the others, whoever made them; no tasks of the past."""
        return {
            self._name(one): one
            for one in reversed(items)
            if not isinstance(one, dict) or one.get("DesiredState") != "shutdown"
        }

    def _name(self, one: Json) -> str:
        if not isinstance(one, dict):
            return str(type(one))
        of = one.get("Network", one)
        name = of.get("Name") or (of.get("Spec") or {}).get("Name")
        return self._ours(str((name, one.get("ServiceID"), one.get("Slot"))))


def without_polls(calls: list[Json]) -> list[Json]:
    """What is asked again and again, until something else is said, only the first and last time."""
    kept: list[Json] = []
    polls: dict[str, Json] = {}
    for call in calls:
        if call["m"] != "GET":
            kept += [*polls.values(), call]
            polls.clear()
        elif call["p"] in polls:
            polls[call["p"]] = call
        else:
            kept.append(call)
            polls[call["p"]] = call
    return kept + list(polls.values())


def _kind(value: Json) -> type:
    """The type of a value; a whole number may be written as 0 or 0.0."""
    return float if type(value) is int else type(value)


def conversation(name: str) -> list[Json]:
    return [
        msgspec.json.decode(line) for line in (TRACES / f"{name}.jsonl").read_bytes().splitlines()
    ]


def passes_on(engine: FakeEngine) -> None:
    """Have the engine answer for itself as the recorded one did."""

    async def answer(body: Json, visit: Visit) -> None:
        nothing = isinstance(body, list) and "filters=" in visit.target
        await visit.answer(200, msgspec.json.encode([] if nothing else body))

    version, info = conversation("00-version")[-1], conversation("01-info-inactive")[-1]
    networks = next(
        c["resp"] for c in conversation("15-network-inspect-ls") if c["p"].endswith("/networks")
    )
    local = [network for network in networks if network["Scope"] == "local"]
    engine.scripts["/version"] = partial(answer, version["resp"])
    engine.scripts["/v1.41/info"] = partial(answer, info["resp"])
    engine.scripts["/v1.41/networks"] = partial(answer, local)


async def replay(folder: Path) -> dict[str, list[str]]:
    """All conversations in their order: how the answers of each differ."""
    found: dict[str, list[str]] = {}
    async with fake_engine(folder / "engine.sock") as engine:
        passes_on(engine)
        client = Replay(
            Api(
                FakeBackend(active=False, works=True), EngineHttpClient(unix_connector(engine.path))
            )
        )
        for name in sorted(path.stem for path in TRACES.glob("*.jsonl")):
            await client.prepare(name)
            found[name] = [
                d for call in without_polls(conversation(name)) for d in await client.say(call)
            ]
    return found


def test_answers_have_the_shape_of_a_real_swarms(tmp_path):
    found = trio.run(replay, tmp_path)
    unexplained = {
        f"{name}: {difference}"
        for name, differences in found.items()
        for difference in differences
        if not any(re.search(known, difference) for known in DEVIATIONS)
    }
    assert sorted(unexplained) == []
