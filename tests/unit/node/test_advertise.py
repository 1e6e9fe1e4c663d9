"""The address by which others know a node, while settings and interfaces change."""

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
from swarmlet.node.advertise import LOOK_EVERY, STABLE_CHECKS, AddressAdvertiser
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
    """A machine with these addresses, and the node on it."""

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

    async def looks(self, file: NodeFile = FILE, setting: str = "") -> tuple[NodeFile, str]:
        """What is on disk after some looks, and what an operator is told."""
        self._state.save_node(file)
        notes = NodeFileStore(self._state, "m1")
        advertising = AddressAdvertiser(notes, setting=setting, changed=self._changed)
        with trio.move_on_after((STABLE_CHECKS + 1) * LOOK_EVERY):
            await advertising.run()
        return self._state.load_node(), advertising.problem


@pytest.fixture
def host(tmp_path, monkeypatch, inline_threads):
    return Host(tmp_path, monkeypatch)


async def test_an_address_that_goes_after_a_quiet_time_is_replaced(host, autojump_clock, nursery):
    host._state.save_node(FILE)
    notes = NodeFileStore(host._state, "m1")
    nursery.start_soon(AddressAdvertiser(notes, setting="", changed=mock.Mock()).run)
    await trio.sleep(60.1)
    host.addresses = ["10.0.0.13"]
    await trio.sleep(2)
    assert notes.file.advertise_addr == "10.0.0.13:2377"


@pytest.mark.parametrize(
    ("leader", "expected"), [("m1", [61, 62, 64, 68]), (None, [63, 64, 66, 68])]
)
async def test_a_manager_seeks_nodes_that_are_lost_after_a_quiet_time(
    autojump_clock, nursery, leader, expected
):
    times, lost = [], []
    port = mock.AsyncMock()

    def announce(*_: object) -> AnnounceAddressResponse:
        times.append(trio.current_time())
        return AnnounceAddressResponse(managers=())

    port.nodes.call.side_effect = announce
    manager = mock.Mock(lost_nodes=lost.copy, members=mock.AsyncMock())
    nursery.start_soon(ManagerAddresses(mock.Mock(), port).find_nodes, manager)
    await trio.sleep(60.5)
    lost.append(OTHER)
    manager.member.leadership.leader = leader
    await trio.sleep(10)
    assert times == expected


async def test_an_address_that_is_gone_is_replaced_by_the_only_other(host, autojump_clock):
    host.addresses = ["10.0.0.13"]
    file, trouble = await host.looks()
    assert (file.advertise_addr, trouble, host.changes) == ("10.0.0.13:2377", "", 1)
    assert file.managers == (Peer("m1", "10.0.0.13:2377"), OTHER)


@pytest.mark.parametrize("left", [["10.0.0.13", "10.0.0.14"], []])
async def test_where_there_is_a_choice_or_none_an_operator_is_asked(host, autojump_clock, left):
    host.addresses = left
    file, trouble = await host.looks()
    assert file.advertise_addr == FILE.advertise_addr
    assert OLD in trouble
    assert all(address in trouble for address in left)


async def test_the_address_of_an_address_translation_is_not_missed(host, autojump_clock):
    """This machine never had it."""
    outside = replace(FILE, advertise_addr="203.0.113.7:2377", had_addr=False)
    assert await host.looks(outside) == (outside, "")


@pytest.mark.parametrize("setting", ["10.0.0.13", "203.0.113.7:7946", "lo"])
async def test_a_daemon_that_is_started_with_another_address_has_that(
    host, autojump_clock, setting
):
    file, trouble = await host.looks(setting=setting)
    expected = {"10.0.0.13": "10.0.0.13:2377", "lo": "127.0.0.1:2377"}.get(setting, setting)
    assert (file.advertise_addr, file.asked_addr, trouble) == (
        expected,
        setting if setting == "lo" else expected,
        "",
    )
    # Only a change of the setting is news: what `join --advertise-addr` said later counts.
    joined = replace(file, advertise_addr=FILE.advertise_addr, asked_addr="")
    after, _ = await host.looks(replace(joined, had_addr=True), setting=setting)
    assert after.advertise_addr == FILE.advertise_addr


async def test_a_setting_that_is_no_address_changes_nothing_and_is_named(host, autojump_clock):
    file, trouble = await host.looks(setting="0.0.0.0")
    assert file == FILE
    assert "0.0.0.0" in trouble


async def test_a_chosen_address_is_taken_again_when_it_is_back(host, autojump_clock):
    chosen = replace(FILE, asked_addr=f"{OLD}:2377", advertise_addr="10.0.0.13:2377")
    host.addresses = [OLD, "10.0.0.13"]
    file, _ = await host.looks(chosen)
    assert file.advertise_addr == f"{OLD}:2377"


def device(name: str, *addresses: str, **marks: object) -> dict[str, Any]:
    """As ``ip -json address`` shows an interface."""
    shown = [{"family": "inet", "local": a, "scope": "global", **marks} for a in addresses]
    return {"ifname": name, "addr_info": shown}


def test_addresses_of_containers_and_overlays_are_not_for_other_nodes():
    inside = ["lo", "docker0", "docker_gwbridge", "br-0123456789ab", "sl-5iit4g8zk5q4", "swl0"]
    listing = [device(name, "172.17.0.1") for name in inside]
    listing += [device("eth0", "10.0.0.3"), device("eth1", "10.1.0.3"), device("br0", "10.2.0.3")]
    listing += [device("eth2", "10.3.0.3", tentative=True), {}]
    found = parse_interfaces(json.dumps(listing).encode(), version=4)
    assert usable_addresses(found, ()) == ("10.0.0.3", "10.1.0.3", "10.2.0.3")
    assert usable_addresses(found, {"10.1.0.3"}) == ("10.1.0.3",)
    assert parse_interfaces(json.dumps(listing).encode(), version=6) == []


@pytest.mark.parametrize("reached", [True, False])
async def test_the_others_are_told_an_address_at_which_one_of_them_reaches_the_manager(
    tmp_path, autojump_clock, *, reached
):
    """A slip must not make a manager unreachable that is well."""
    rig = Rig()
    await rig.found()
    manager = SimpleNamespace(replica=rig.replica, proposer=rig.proposer, is_voter=lambda: True)
    state = StateDir(tmp_path)
    state.save_node(replace(FILE, advertise_addr="10.0.0.13:2377"))
    passage = Connectivity.WELL if reached else Connectivity.NONE
    check = NodeCheck(peers=(PeerCheck(id="m1", control=passage),))
    port = mock.Mock(nodes=mock.Mock(call=mock.AsyncMock(return_value=CheckResponse(check=check))))
    manager_addresses = ManagerAddresses(NodeFileStore(state, "m1"), port)
    with trio.move_on_after(5):
        await manager_addresses.announce(manager)
    known = rig.the_node("m1").manager_addr
    assert known == ("10.0.0.13:2377" if reached else "10.0.0.1:2377")
    assert ("no other manager can connect" in manager_addresses.problem) is not reached


@pytest.mark.parametrize(
    ("file", "known", "said"),
    [
        (replace(FILE, asked_addr=f"{OLD}:2377"), "10.9.0.3", OLD),
        (FILE, "10.9.0.3", "10.9.0.3"),  # the one that a leader saw once, and it is ours
        (FILE, "10.0.0.99", ""),  # it was ours: the leader finds out
        (FILE, "", ""),
    ],
)
def test_the_address_of_a_node_does_not_depend_on_who_leads(monkeypatch, file, known, said):
    monkeypatch.setattr(addresses, "has_address", lambda host: host in {OLD, "10.9.0.3"})
    peers = {"w1": SimpleNamespace(number=1, addr=known)}
    agent = SimpleNamespace(
        _notes=SimpleNamespace(file=file),
        networking=SimpleNamespace(tables=SimpleNamespace(me=1, peers=peers)),
        _identities=SimpleNamespace(identity=SimpleNamespace(role=Role.WORKER)),
    )
    assert Agent.advertised_ip(agent) == said
