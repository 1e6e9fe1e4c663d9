"""Rewriting the create requests of plain containers, and parsing the engine's list of them."""

import pytest
from swarmlet.engine.core import attachments
from swarmlet.engine.core.attachments import DNS_LABEL, PlainContainer
from swarmlet.engine.core.convert import ATTACHED_LABEL, TASK_LABEL
from swarmlet.engine.core.networks import Endpoint
from swarmlet.model.json_types import Json

FRONT = Endpoint("f" * 64, "10.9.0.5", "10.9.0.1", "front")
BACK = Endpoint("b" * 64, "10.9.1.5", "10.9.1.1", "back")


@pytest.mark.parametrize(
    ("body", "names"),
    [
        ({}, []),
        ({"HostConfig": None, "NetworkingConfig": {"EndpointsConfig": None}}, []),
        ({"HostConfig": {"NetworkMode": "default"}}, []),
        ({"HostConfig": {"NetworkMode": "container:c"}}, []),
        ({"HostConfig": {"NetworkMode": "front"}}, ["front"]),
        (
            {
                "hostconfig": {"networkmode": "front"},
                "NetworkingConfig": {"EndpointsConfig": {"back": None, "front": {}}},
            },
            ["front", "back"],
        ),
        (
            {
                "HostConfig": {"NetworkMode": "bridge"},
                "NetworkingConfig": {"EndpointsConfig": {"front": {}, "bridge": {}}},
            },
            ["bridge", "front"],
        ),
        ({"NetworkingConfig": {"EndpointsConfig": {"front": {}}}}, ["front"]),
    ],
)
def test_requested_networks_begin_with_that_of_the_network_mode(body, names):
    assert attachments.requested_networks(body) == names


def test_the_requested_address_and_aliases_are_parsed():
    config = {"IPAMConfig": {"IPv4Address": "10.9.0.7"}, "Aliases": ["a", "b"]}
    body = {"NetworkingConfig": {"EndpointsConfig": {"front": config, "back": None}}}
    request = attachments.requested_endpoint(body, "front")
    assert (request.address, request.aliases) == ("10.9.0.7", ("a", "b"))
    request = attachments.requested_endpoint(body, "back")
    assert (request.address, request.aliases) == ("", ())


def test_a_create_body_gets_the_address_the_resolver_and_the_id_label():
    """Everything else is unchanged; further networks are connected later."""
    body: Json = {
        "Image": "i",
        "labels": {"a": "b"},
        "HostConfig": {"NetworkMode": "f-id", "Dns": ["9.9.9.9", "8.8.8.8"], "Memory": 7},
        "NetworkingConfig": {
            "EndpointsConfig": {
                "f-id": {"Aliases": ["x"], "IPAMConfig": {"LinkLocalIPs": ["l"]}},
                "back": None,
                "own": {"Aliases": ["y"]},
            }
        },
    }
    engine_body, further = attachments.create_body(
        body,
        ident="c1",
        names={"f-id": "front", "back": "back", "own": "own"},
        endpoints={"front": FRONT, "back": BACK},
    )
    assert engine_body == {
        "Image": "i",
        "Labels": {"a": "b", ATTACHED_LABEL: "c1", DNS_LABEL: "9.9.9.9,8.8.8.8"},
        "HostConfig": {"NetworkMode": "front", "Dns": ["10.9.0.1", "10.9.1.1"], "Memory": 7},
        "NetworkingConfig": {
            "EndpointsConfig": {
                "front": {
                    "Aliases": ["x"],
                    "IPAMConfig": {"LinkLocalIPs": ["l"], "IPv4Address": "10.9.0.5"},
                }
            }
        },
    }
    assert further == {
        "back": {"IPAMConfig": {"IPv4Address": "10.9.1.5"}},
        "own": {"Aliases": ["y"]},
    }


def test_without_a_network_mode_the_first_network_becomes_the_mode():
    body: Json = {"NetworkingConfig": {"EndpointsConfig": {"front": {}}}}
    engine_body, _ = attachments.create_body(
        body, ident="c1", names={"front": "front"}, endpoints={"front": FRONT}
    )
    assert engine_body["HostConfig"] == {"NetworkMode": "front", "Dns": ["10.9.0.1"]}
    assert engine_body["Labels"] == {ATTACHED_LABEL: "c1"}


def test_a_listed_plain_container_is_parsed_and_a_task_container_is_skipped():
    listed = {
        "Id": "0123",
        "Names": ["/box"],
        "State": "exited",
        "Labels": {ATTACHED_LABEL: "c1", DNS_LABEL: "9.9.9.9"},
        "NetworkSettings": {
            "Networks": {
                "front": {"IPAMConfig": {"IPv4Address": "10.9.0.5"}, "IPAddress": ""},
                "bridge": {"IPAMConfig": None, "IPAddress": "172.17.0.2"},
                "none": None,
            }
        },
    }
    container = attachments.parse_listed_container(listed)
    assert container == PlainContainer(
        label="c1",
        container_id="0123",
        name="box",
        places={"front": "10.9.0.5", "bridge": "172.17.0.2", "none": ""},
        nameservers=("9.9.9.9",),
    )
    details = {"Name": "/new", "State": {"Status": "paused"}}
    assert container is not None
    assert attachments.with_inspection(container, details).running
    assert attachments.with_inspection(container, details).name == "new"
    assert attachments.parse_listed_container({**listed, "Labels": {TASK_LABEL: "t1"}}) is None
