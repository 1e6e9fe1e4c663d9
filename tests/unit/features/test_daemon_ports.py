"""``/swarmlet/daemon-ports`` stores the settings, and reports each node's state."""

import pytest
from swarmlet.features.daemon_ports.messages import DAEMON_PORTS, DaemonPortState

from tests.unit.api.http_client import ask

PATH = "/swarmlet/daemon-ports"
METRICS_ON = {"Labels": {"swarmlet.metrics-addr": ":9377"}}


@pytest.fixture(autouse=True)
def _nodes_listen(backend):
    states = dict.fromkeys(("remote-access", "web"), DaemonPortState())
    states["metrics"] = DaemonPortState(address=":9377")
    backend.node_calls.replies[DAEMON_PORTS] = lambda *_: states


async def test_a_port_that_a_service_publishes_is_not_reported_as_on(api):
    [node] = (await ask(api, "POST", PATH, METRICS_ON)).json["metrics"]["Nodes"]
    assert node["State"] == "on"
    ports = {"Ports": [{"PublishedPort": 9377, "TargetPort": 80}]}
    spec = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "a"}}, "EndpointSpec": ports}
    await ask(api, "POST", "/services/create", spec)
    [node] = (await ask(api, "GET", PATH)).json["metrics"]["Nodes"]
    assert (node["State"], node["Error"]) == ("failed", "service web publishes port 9377")


async def test_an_update_without_labels_keeps_the_ports_open(api):
    await ask(api, "POST", PATH, METRICS_ON)
    version = (await ask(api, "GET", "/swarm")).json["Version"]["Index"]
    assert (await ask(api, "POST", f"/swarm/update?version={version}", {})).status == 200
    assert (await ask(api, "GET", PATH)).json["metrics"]["Setting"] == ":9377"


@pytest.mark.parametrize("labels", [{"swarmlet.api-addr": ":0"}, {"swarmlet.other": "true"}])
async def test_a_bad_setting_changes_nothing(api, backend, labels):
    index = backend.view().index
    assert (await ask(api, "POST", PATH, {"Labels": labels})).status == 400
    assert backend.view().index == index


async def test_the_address_of_the_web_page_is_stored_while_the_page_is_off(api, backend):
    stored = []
    for address in ("127.0.0.1", "off", "off", ""):
        await ask(api, "POST", PATH, {"Labels": {"swarmlet.web-addr": address}})
        stored.append(backend.store.cluster.spec.labels.get("swarmlet.web-last-addr"))
    assert stored == [None, "127.0.0.1", "127.0.0.1", None]
