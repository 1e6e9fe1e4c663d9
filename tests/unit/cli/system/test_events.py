"""``events`` with a stream that comes in odd pieces, or breaks off."""

import datetime as dt
import json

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


def test_events_that_are_split_across_chunks_get_one_line_each(api, cli):
    text = json.dumps(EVENT).encode() + b"\n"
    api.on("GET /events", Pieces([text[:20], text[20:] + text[:5], text[5:]]))
    result = cli("events")
    first, second = result.out.splitlines()
    time, _, words = first.partition(" ")
    assert words == "service update s1 (a=b, name=web)"
    assert ".000000042" in time
    assert dt.datetime.fromisoformat(time).timestamp() == EVENT["time"], "in the user's zone"
    assert (second, result.status) == (first, 0)


def test_json_has_each_event_as_the_daemon_has_sent_it(api, cli):
    api.on("GET /events", Pieces([json.dumps(EVENT).encode() + b"\n"]))
    assert json.loads(cli("events", "--format", "json").out) == EVENT


def test_interrupted_event_stream_is_an_error(api, cli):
    """A script must not mistake it for a lack of events."""
    api.on("GET /events", Pieces([], cut=True))
    assert cli("events").status == 6
