"""The advertised address of a node, while its settings and interfaces change."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.model.diagnostics import Connectivity, NodeCheck, PeerCheck
from swarmlet.model.specs import Role
from swarmlet.node import addresses
from swarmlet.node.addresses import Interface, parse_interfaces, usable_addresses
from swarmlet.node.advertise import CHECK_EVERY, STABLE_CHECKS, AddressAdvertiser
from swarmlet.node.agent import Agent
from swarmlet.node.manager_addresses import ManagerAddresses
from swarmlet.node.state_dir import NodeFile, NodeFileStore, StateDir
from swarmlet.rpc.calls import AnnounceAddressResponse, CheckResponse
from swarmlet.rpc.core.messages import Peer

from tests.unit.manager.rig import Rig

OLD = "10.0.0.3"
OTHER = Peer("m2", "10.0.0.2:2377")
FILE = NodeFile(
    listen_addr="0.0.0.0:2377",
    advertise_addr=f"{OLD}:2377",
    had_addr=True,
    managers=(Peer("m1", f"{OLD}:2377"), OTHER),
)


class Host:
    """A fake machine with changeable addresses, and a node's state directory."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.addresses = [OLD]
        self.changes = 0
        self._state = StateDir(directory)
        monkeypatch.setattr(addresses, "has_address", lambda host: host in self.addresses)
        monkeypatch.setattr(addresses, "source_addresses", lambda _: set(self.addresses[:1]))
        monkeypatch.setattr(addresses, "list_interfaces", self._interfaces)

    async def _interfaces(self, *_: object, **__: object) -> list[Interface]:
        await trio.lowlevel.checkpoint()
        return [Interface("eth0", tuple(self.addresses))] if self.addresses else []

    def _changed(self) -> None:
        self.changes += 1

    async def run_checks(self, file: NodeFile = FILE, setting: str = "") -> tuple[NodeFile, str]:
        """Run the advertiser for a few checks; return the saved node file and its problem."""
        self._state.save_node(file)
        node_file = NodeFileStore(self._state, "m1")
        advertiser = AddressAdvertiser(node_file, setting=setting, changed=self._changed)
        with trio.move_on_after((STABLE_CHECKS + 1) * CHECK_EVERY):
            await advertiser.run()
        return self._state.load_node(), advertiser.problem


@pytest.fixture
def host(tmp_path, monkeypatch, inline_threads):
    return Host(tmp_path, monkeypatch)


async def test_address_lost_after_a_long_idle_time_is_replaced(host, autojump_clock, nursery):
    host._state.save_node(FILE)
    node_file = NodeFileStore(host._state, "m1")
    nursery.start_soon(AddressAdvertiser(node_file, setting="", changed=mock.Mock()).run)
    await trio.sleep(60.1)
    host.addresses = ["10.0.0.13"]
    await trio.sleep(2)
    assert node_file.file.advertise_addr == "10.0.0.13:2377"


@pytest.mark.parametrize(
    ("leader", "expected"), [("m1", [61, 62, 64, 68]), (None, [63, 64, 66, 68])]
)
async def test_manager_announces_its_address_to_lost_nodes_with_backoff(
    autojump_clock, nursery, leader, expected
):
    times, lost = [], []
    transport = mock.AsyncMock()

    def announce(*_: object) -> AnnounceAddressResponse:
        times.append(trio.current_time())
        return AnnounceAddressResponse(managers=())

    transport.nodes.call.side_effect = announce
    manager = mock.Mock(lost_nodes=lost.copy, members=mock.AsyncMock())
    nursery.start_soon(ManagerAddresses(mock.Mock(), transport).find_nodes, manager)
    await trio.sleep(60.5)
    lost.append(OTHER)
    manager.member.leadership.leader = leader
    await trio.sleep(10)
    assert times == expected


async def test_lost_address_is_replaced_by_the_only_other_local_address(host, autojump_clock):
    host.addresses = ["10.0.0.13"]
    file, problem = await host.run_checks()
    assert (file.advertise_addr, problem, host.changes) == ("10.0.0.13:2377", "", 1)
    assert file.managers == (Peer("m1", "10.0.0.13:2377"), OTHER)


@pytest.mark.parametrize("left", [["10.0.0.13", "10.0.0.14"], []])
async def test_lost_address_with_several_or_no_substitutes_is_reported_as_a_problem(
    host, autojump_clock, left
):
    host.addresses = left
    file, problem = await host.run_checks()
    assert file.advertise_addr == FILE.advertise_addr
    assert OLD in problem
    assert all(address in problem for address in left)


async def test_advertised_nat_address_is_not_treated_as_lost(host, autojump_clock):
    outside = replace(FILE, advertise_addr="203.0.113.7:2377", had_addr=False)
    assert await host.run_checks(outside) == (outside, "")


@pytest.mark.parametrize("setting", ["10.0.0.13", "203.0.113.7:7946", "lo"])
async def test_changed_advertise_addr_setting_replaces_the_saved_address(
    host, autojump_clock, setting
):
    file, problem = await host.run_checks(setting=setting)
    expected = {"10.0.0.13": "10.0.0.13:2377", "lo": "127.0.0.1:2377"}.get(setting, setting)
    assert (file.advertise_addr, file.asked_addr, problem) == (
        expected,
        setting if setting == "lo" else expected,
        "",
    )
    # An unchanged setting does not override a later `join --advertise-addr`.
    joined = replace(file, advertise_addr=FILE.advertise_addr, asked_addr="")
    after, _ = await host.run_checks(replace(joined, had_addr=True), setting=setting)
    assert after.advertise_addr == FILE.advertise_addr


async def test_invalid_advertise_addr_setting_is_reported_and_ignored(host, autojump_clock):
    file, problem = await host.run_checks(setting="0.0.0.0")
    assert file == FILE
    assert "0.0.0.0" in problem


async def test_explicit_advertise_address_is_used_again_when_it_returns(host, autojump_clock):
    chosen = replace(FILE, asked_addr=f"{OLD}:2377", advertise_addr="10.0.0.13:2377")
    host.addresses = [OLD, "10.0.0.13"]
    file, _ = await host.run_checks(chosen)
    assert file.advertise_addr == f"{OLD}:2377"


def device(name: str, *addresses: str, **marks: object) -> dict[str, Any]:
    """An interface in the format of ``ip -json address``."""
    shown = [{"family": "inet", "local": a, "scope": "global", **marks} for a in addresses]
    return {"ifname": name, "addr_info": shown}


def test_container_and_overlay_interfaces_are_never_advertised():
    inside = ["lo", "docker0", "docker_gwbridge", "br-0123456789ab", "sl-5iit4g8zk5q4", "swl0"]
    listing = [device(name, "172.17.0.1") for name in inside]
    listing += [device("eth0", "10.0.0.3"), device("eth1", "10.1.0.3"), device("br0", "10.2.0.3")]
    listing += [device("eth2", "10.3.0.3", tentative=True), {}]
    interfaces = parse_interfaces(json.dumps(listing).encode(), version=4)
    assert usable_addresses(interfaces, ()) == ("10.0.0.3", "10.1.0.3", "10.2.0.3")
    assert usable_addresses(interfaces, {"10.1.0.3"}) == ("10.1.0.3",)
    assert parse_interfaces(json.dumps(listing).encode(), version=6) == []


@pytest.mark.parametrize("reached", [True, False])
async def test_new_manager_address_is_committed_only_if_another_manager_reaches_it(
    tmp_path, autojump_clock, *, reached
):
    """A typo must not make a healthy manager unreachable."""
    rig = Rig()
    await rig.init_cluster()
    manager = SimpleNamespace(replica=rig.replica, proposer=rig.proposer, is_voter=lambda: True)
    state = StateDir(tmp_path)
    state.save_node(replace(FILE, advertise_addr="10.0.0.13:2377"))
    connectivity = Connectivity.WELL if reached else Connectivity.NONE
    check = NodeCheck(peers=(PeerCheck(id="m1", control=connectivity),))
    transport = mock.Mock(
        nodes=mock.Mock(call=mock.AsyncMock(return_value=CheckResponse(check=check)))
    )
    manager_addresses = ManagerAddresses(NodeFileStore(state, "m1"), transport)
    with trio.move_on_after(5):
        await manager_addresses.announce(manager)
    recorded = rig.the_node("m1").manager_addr
    assert recorded == ("10.0.0.13:2377" if reached else "10.0.0.1:2377")
    assert ("no other manager can connect" in manager_addresses.problem) is not reached


@pytest.mark.parametrize(
    ("file", "recorded", "expected"),
    [
        (replace(FILE, asked_addr=f"{OLD}:2377"), "10.9.0.3", OLD),
        (FILE, "10.9.0.3", "10.9.0.3"),  # recorded by a leader, and still local
        (FILE, "10.0.0.99", ""),  # no longer local: the leader uses the source address
        (FILE, "", ""),
    ],
)
def test_advertised_ip_is_the_explicit_one_or_the_recorded_one_while_local(
    monkeypatch, file, recorded, expected
):
    monkeypatch.setattr(addresses, "has_address", lambda host: host in {OLD, "10.9.0.3"})
    peers = {"w1": SimpleNamespace(number=1, addr=recorded)}
    agent = SimpleNamespace(
        _node_file=SimpleNamespace(file=file),
        networking=SimpleNamespace(tables=SimpleNamespace(me=1, peers=peers)),
        _renewer=SimpleNamespace(identity=SimpleNamespace(role=Role.WORKER)),
    )
    assert Agent.advertised_ip(agent) == expected
