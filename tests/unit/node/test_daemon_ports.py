"""A daemon's optional ports follow its own settings, or else the cluster's."""

import socket

import pytest
import trio
import trio.testing
from swarmlet.config import DaemonConfig, load
from swarmlet.errors import InvalidInput, RestartNeeded, Unavailable
from swarmlet.features.daemon_ports.messages import DaemonPortsRequest
from swarmlet.model.daemon_ports import API, API_ADDR, METRICS, METRICS_ADDR, BindAddress
from swarmlet.node.daemon_ports import DaemonPortKeeper, PortSettings
from swarmlet.runtime.lazy import LazyModule
from swarmlet.runtime.lazy import load as load_module

from tests.ports import free_port


async def serve(_listeners):
    await trio.sleep_forever()


def listens(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


async def start(nursery, **settings):
    keeper = DaemonPortKeeper(DaemonConfig(**settings))
    await nursery.start(keeper.run, {API: serve, METRICS: serve})
    return keeper


async def apply(keeper, labels, *, is_manager=True):
    keeper.configure(PortSettings(labels, is_manager, "127.0.0.1"))
    return await keeper.report(DaemonPortsRequest(labels), "m1")


async def test_a_demoted_manager_closes_the_api_and_keeps_its_metrics(nursery):
    api, metrics = free_port(), free_port()
    labels = {API_ADDR.name: f"lo:{api}", METRICS_ADDR.name: f"advertised:{metrics}"}
    keeper = await start(nursery)
    assert (await apply(keeper, labels))[API.name].address == f"127.0.0.1:{api}"
    await apply(keeper, labels, is_manager=False)
    assert (listens(api), listens(metrics)) == (False, True)


async def test_local_port_settings_override_those_of_the_cluster(nursery):
    own, clusters = free_port(), free_port()
    keeper = await start(nursery, api_addr="off", metrics_addr=f"127.0.0.1:{own}")
    states = await apply(keeper, {API_ADDR.name: f"lo:{clusters}", METRICS_ADDR.name: "off"})
    assert (listens(own), listens(clusters)) == (True, False)
    assert all(state.is_own for state in states.values())


def test_an_empty_own_setting_keeps_the_port_closed(tmp_path):
    config = load({"api_addr": ""}, {}, tmp_path / "none").config
    assert (config.api_addr, config.metrics_addr) == ("off", "")


async def test_a_port_in_use_is_fatal_only_if_it_is_configured_locally(nursery):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        state = (await apply(await start(nursery), {API_ADDR.name: address}))[API.name]
        assert (state.address, "cannot listen on" in state.error) == ("", True)
        with pytest.RaisesGroup(InvalidInput, allow_unwrapped=True):
            await start(nursery, api_addr=address)


async def test_a_port_in_use_is_a_problem_until_it_is_free(nursery):
    keeper = await start(nursery)
    with socket.create_server(("127.0.0.1", 0)) as other:
        labels = {API_ADDR.name: f"127.0.0.1:{other.getsockname()[1]}"}
        await apply(keeper, labels)
        assert "cannot listen on" in keeper.problem
    await apply(keeper, labels)
    assert keeper.problem == ""


async def test_a_bad_name_for_the_certificate_keeps_the_api_closed(nursery):
    keeper = await start(nursery, api_names="not a name")
    state = (await apply(keeper, {API_ADDR.name: f"lo:{free_port()}"}))[API.name]
    assert (state.address, "api_names" in state.error) == ("", True)


async def test_a_server_that_crashes_is_reported_and_does_not_end_the_daemon(nursery):
    async def crash(_listeners):
        raise ImportError("no jinja2")

    keeper, port = DaemonPortKeeper(DaemonConfig()), free_port()
    await nursery.start(keeper.run, {API: crash})
    await apply(keeper, {API_ADDR.name: f"lo:{port}"})
    await trio.testing.wait_all_tasks_blocked()
    state = (await apply(keeper, {API_ADDR.name: f"lo:{port}"}))[API.name]
    assert ("no jinja2" in state.error, listens(port)) == (True, False)


async def test_a_port_whose_server_cannot_be_loaded_is_never_reported_as_open(nursery):
    keeper, port = DaemonPortKeeper(DaemonConfig()), free_port()
    missing = LazyModule("swarmlet.no_such_module")
    await nursery.start(keeper.run, {API: serve}, {API: lambda: load_module(missing)})
    state = (await apply(keeper, {API_ADDR.name: f"lo:{port}"}))[API.name]
    assert (state.address, "needs a restart" in state.error, listens(port)) == ("", True, False)
    assert "no_such_module" in RestartNeeded.last_reason


async def test_a_port_report_fails_until_the_node_has_received_the_requested_setting(
    nursery, autojump_clock
):
    keeper = await start(nursery)
    with pytest.raises(Unavailable, match="has not received the setting"):
        await keeper.report(DaemonPortsRequest({API_ADDR.name: "off"}), "m1")


@pytest.mark.parametrize(
    ("text", "address"),
    [
        (":1", BindAddress("", 1)),
        ("eth1", BindAddress("eth1", 2376)),
        ("[::1]:80", BindAddress("::1", 80)),
        ("off", None),
    ],
)
def test_an_address_has_an_optional_host_and_port(text, address):
    assert API_ADDR.parse(text) == address


@pytest.mark.parametrize("text", ["2376", ":0", ":70000", "1.2.3.999", "tcp://a:1", "a\n", "[x]"])
def test_a_malformed_address_is_refused(text):
    with pytest.raises(ValueError, match="expected :2376"):
        API_ADDR.parse(text)
