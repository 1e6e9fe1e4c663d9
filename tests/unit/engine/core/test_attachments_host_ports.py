"""Conflicts between a container's host ports and the published ports of services."""

import pytest
from swarmlet.engine.core import attachments
from swarmlet.model.forwarding import PublishedPort, ServiceRecord
from swarmlet.model.json_types import Json

WEB = ServiceRecord(id="web", name="web", ports=(PublishedPort("tcp", 8080, 80),))
AT = ServiceRecord(
    id="at", name="at", ports=(PublishedPort("udp", 53, 53),), publish_address="10.0.0.1"
)


def binding_config(
    port: str, ip: str = "", *, target: str = "80/tcp", mode: str = "default"
) -> Json:
    binding = {"HostIp": ip, "HostPort": port}
    return {"NetworkMode": mode, "PortBindings": {target: [binding]}}


@pytest.mark.parametrize(
    ("host_config", "at", "service"),
    [
        (binding_config("8080"), "0.0.0.0:8080", WEB),
        (binding_config("8080", "127.0.0.1"), "127.0.0.1:8080", WEB),
        (binding_config("8079-8081", target="80"), "0.0.0.0:8080", WEB),
        (binding_config("53", target="53/udp"), "0.0.0.0:53", AT),
        (binding_config("53", "10.0.0.1", target="53/udp"), "10.0.0.1:53", AT),
    ],
)
def test_a_host_port_that_a_service_publishes_is_a_conflict(host_config, at, service):
    assert attachments.find_port_conflict(host_config, [WEB, AT]) == (at, service)


@pytest.mark.parametrize(
    "host_config",
    [
        {},
        {"PortBindings": None},
        {"PortBindings": {"80/tcp": None}},
        binding_config(""),
        binding_config("0"),
        binding_config("8081"),
        binding_config("8080", target="80/udp"),
        binding_config("8080", "::1"),
        binding_config("8080", mode="host"),
        binding_config("8080", mode="container:x"),
        binding_config("53", "10.0.0.2", target="53/udp"),
        binding_config("53", target="53/tcp"),
    ],
)
def test_other_port_bindings_do_not_conflict_with_services(host_config):
    assert attachments.find_port_conflict(host_config, [WEB, AT]) is None
