"""``events``: the API's events as Docker's lines, as JSON, or through a template."""

import datetime as dt
import json

import pytest
from swarmlet.model.json_types import Json

from tests.fakes.api_server import Pieces

EVENT: Json = {
    "Type": "service",
    "Action": "update",
    "Actor": {"ID": "s1", "Attributes": {"name": "web", "a": "b"}},
    "scope": "swarm",
    "time": 1_767_225_600,
    "timeNano": 1_767_225_600_000_000_042,
}


@pytest.fixture(autouse=True)
def _events(api):
    """Serve two events, split across three chunks."""
    text = json.dumps(EVENT).encode() + b"\n"
    api.on("GET /events", Pieces([text[:20], text[20:] + text[:5], text[5:]]))


def test_events_prints_one_line_per_event(cli):
    result = cli("events")
    first, second = result.out.splitlines()
    time, _, words = first.partition(" ")
    assert words == "service update s1 (a=b, name=web)"
    assert ".000000042" in time
    assert dt.datetime.fromisoformat(time).timestamp() == EVENT["time"], "in the user's zone"
    assert (second, result.status) == (first, 0)


def test_events_supports_json_and_templates(cli):
    assert [json.loads(line) for line in cli("events", "--format", "json").out.splitlines()] == [
        EVENT,
        EVENT,
    ]
    assert cli("events", "--format", "{{.Actor.Attributes.name}}").out == "web\nweb\n"


def test_events_sends_its_filters_and_times(api, cli):
    cli("events", "--since", "2026-01-01T00:00Z", "-f", "type=node", "-f", "type=service")
    [request] = api.sent("GET /events")
    assert request.filters == {"type": ["node", "service"]}
    assert float(request.query["since"]) == EVENT["time"]
    assert "until" not in request.query
    assert cli("events", "-f", "colour=red").status == 2


def test_interrupted_event_stream_is_an_error(api, cli):
    """A script must not mistake it for a lack of events."""
    api.on("GET /events", Pieces([], cut=True))
    assert cli("events").status == 6
