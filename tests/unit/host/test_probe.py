"""Gathering facts about the test machine, and parsing the output of kernel and programs."""

import os
import socket
from pathlib import Path

import msgspec
from swarmlet.engine.client import Engine
from swarmlet.host import probe
from swarmlet.host.probe import parse_probe_output
from swarmlet.model.api.host_facts import HostFacts

from tests.fakes.engine import Visit, fake_engine
from tests.needs import needs


async def engine_info(visit: Visit) -> None:
    swarm = {"LocalNodeState": "active", "ControlAvailable": True}
    info = {"ServerVersion": "28.2.2", "DockerRootDir": "/nowhere", "Swarm": swarm}
    await visit.answer(200, msgspec.json.encode(info))


async def test_host_facts_are_gathered_from_this_machine_and_its_engine(tmp_path):
    async with fake_engine(tmp_path / "engine.sock") as engine:
        engine.scripts["/v1.41/info"] = engine_info
        client = Engine(engine.path)
        facts = await probe.gather_facts(client, tmp_path / "not" / "yet")
    assert facts.hostname == socket.gethostname()
    assert facts.root == (os.geteuid() == 0)
    assert facts.kernel[0].isdecimal()
    assert 0 < facts.memory_free < facts.memory
    assert (facts.engine.version, facts.engine.swarm) == ("28.2.2", "active")
    assert facts.engine.is_manager
    assert Path(facts.disks[0].path) == tmp_path / "not" / "yet"
    assert not facts.remains
    assert msgspec.convert(msgspec.to_builtins(facts), HostFacts) == facts


async def test_the_engine_is_asked_in_a_version_that_names_its_firewall_backend(tmp_path):
    def answer(document):
        return lambda visit: visit.answer(200, msgspec.json.encode(document))

    async with fake_engine(tmp_path / "engine.sock") as engine:
        engine.scripts["/version"] = answer({"ApiVersion": "1.52", "MinAPIVersion": "1.44"})
        engine.scripts["/v1.49/info"] = answer({"FirewallBackend": {"Driver": "nftables"}})
        facts = await probe.gather_essential_facts(Engine(engine.path), tmp_path)
    assert facts.engine.firewall == "nftables"


@needs("root")
async def test_the_kernel_test_accepts_the_rules_of_a_node(tmp_path):
    client = Engine(tmp_path / "none.sock")
    facts = await probe.gather_essential_facts(client, tmp_path)
    assert facts.refused is not None
    assert facts.refused.keys() <= {"wireguard"}
    assert facts.engine.error == f"cannot reach the Docker Engine: there is no {tmp_path}/none.sock"


async def test_a_missing_podman_socket_gives_advice_for_podman(tmp_path):
    facts = await probe.gather_essential_facts(Engine(tmp_path / "podman.sock"), tmp_path)
    assert facts.engine.advice.endswith("sudo systemctl enable --now podman.socket")


def test_the_process_that_uses_a_port_is_named():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        assert f"(process {os.getpid()})" in probe._owner("udp", taken.getsockname()[1])


def test_only_a_listening_socket_occupies_a_tcp_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert probe._owner("tcp", server.getsockname()[1])
        with socket.create_connection(server.getsockname()) as client:
            assert probe._owner("tcp", client.getsockname()[1]) == ""


def test_a_connected_socket_occupies_a_udp_port():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        taken.connect(taken.getsockname())
        assert probe._owner("udp", taken.getsockname()[1])


def test_an_incomplete_kernel_test_gives_no_result():
    assert parse_probe_output("done") == {}
    assert parse_probe_output("vxlan\x1fError: Unknown\ndevice\x1edone") == {
        "vxlan": "Error: Unknown"
    }
    assert parse_probe_output("") is None
    assert parse_probe_output("vxlan\x1fError\x1e") is None
