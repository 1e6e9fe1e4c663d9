"""The state directory and the addresses of a node."""

import shutil
from unittest import mock

import pytest
from swarmlet.errors import Damaged, DiskFailed, InvalidInput
from swarmlet.node import addresses
from swarmlet.node.state_dir import NodeFile, StateDir
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import durable

FILE = NodeFile(
    listen_addr="0.0.0.0:2377", advertise_addr="10.0.0.1:2377", managers=(Peer("a", "h:1"),)
)


def test_node_file_survives_a_round_trip(tmp_path):
    """What was saved is loaded again."""
    state = StateDir(tmp_path)
    state.save_node(FILE)
    assert state.load_node() == FILE


def test_interrupted_making_of_a_cluster_leaves_nothing(tmp_path):
    """A crash before init was acknowledged is swept away at the next start."""
    state = StateDir(tmp_path)
    state.prepare()
    state.mark_incomplete()
    state.save_node(FILE)
    state.raft.mkdir()
    StateDir(tmp_path).prepare()
    assert list(tmp_path.iterdir()) == []


def test_finished_cluster_is_kept(tmp_path):
    """After init was acknowledged, a start sweeps nothing."""
    state = StateDir(tmp_path)
    state.prepare()
    state.mark_incomplete()
    state.save_node(FILE)
    state.mark_complete()
    StateDir(tmp_path).prepare()
    assert state.load_node() == FILE


def test_finished_cluster_is_kept_after_a_power_cut_too(tmp_path):
    """The marker's end is on disk before anybody is told: back again, it would sweep all away."""
    state = StateDir(tmp_path)
    state.mark_incomplete()
    with mock.patch.object(durable, "sync_directory") as sync:
        state.mark_complete()
    sync.assert_called_once_with(tmp_path)


def test_what_cannot_be_forgotten_now_is_forgotten_at_the_next_start(tmp_path):
    """A file that resists removal must not pass for a member that lost its identity."""
    state = StateDir(tmp_path)
    state.save_node(FILE)
    state.raft.mkdir()
    (state.raft / "log").touch()
    with mock.patch.object(shutil, "rmtree"):
        state.wipe()
    StateDir(tmp_path).prepare()
    assert list(tmp_path.iterdir()) == []


def test_a_full_disk_does_not_keep_a_cluster_from_being_forgotten(tmp_path):
    """The marker that `begin` left serves again."""
    state = StateDir(tmp_path)
    state.mark_incomplete()
    state.save_node(FILE)
    with mock.patch.object(durable, "save_file", side_effect=DiskFailed("full")):
        state.wipe()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", [b"{", b'{"listen_addr": "h\xff:1", "advertise_addr": "h:1"}'])
def test_damaged_node_file_names_itself_and_the_way_out(tmp_path, content):
    """The daemon stops with the path, not with a traceback."""
    state = StateDir(tmp_path)
    (tmp_path / "node.json").write_bytes(content)
    with pytest.raises(Damaged, match=r"node\.json") as caught:
        state.load_node()
    assert "node demote" in (caught.value.advice or "")  # a manager that joins anew counts twice


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("node.json", StateDir.load_node),
        ("raft.key", StateDir.load_identity),
        ("identity/node.pem", StateDir.load_identity),
    ],
)
def test_a_disk_that_fails_is_no_reason_to_give_a_node_up(tmp_path, unreadable, name, read):
    """Who is told that a file is damaged restores it, or removes the node; the disk may be back."""
    state = StateDir(tmp_path)
    (tmp_path / "identity").mkdir()
    (tmp_path / name).symlink_to(unreadable)
    with pytest.raises(DiskFailed, match=name) as caught:
        read(state)
    assert "dmesg" in (caught.value.advice or "")


def test_manager_that_lost_its_log_does_not_start_with_an_empty_one(tmp_path):
    """A member that voted and forgot it could vote twice; it must join under a new name."""
    state = StateDir(tmp_path)
    state.check_raft(FILE)
    voted = NodeFile(listen_addr="h:1", advertise_addr="h:1", voted=True)
    with pytest.raises(Damaged, match="log of this manager is missing"):
        state.check_raft(voted)
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft" / "snapshot").touch()
    with pytest.raises(Damaged, match=r"key .* is missing: .*raft\.key") as caught:
        state.check_raft(voted)
    assert "restore only this file" in (caught.value.advice or "")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("10.0.0.1", ("10.0.0.1", 2377)),
        ("10.0.0.1:99", ("10.0.0.1", 99)),
        ("[fe80::1]:99", ("fe80::1", 99)),
        ("fe80::1", ("fe80::1", 2377)),
        ("[fe80::1]", ("fe80::1", 2377)),
    ],
)
def test_address_splits_into_host_and_port(given, expected):
    """IPv4 and IPv6, with and without a port."""
    assert addresses.split_host_port(given) == expected


@pytest.mark.parametrize("given", ["10.0.0.1:0", "10.0.0.1:70000", "10.0.0.1:http"])
def test_address_with_a_bad_port_says_so(given):
    """The error names the address."""
    with pytest.raises(InvalidInput, match="invalid address"):
        addresses.split_host_port(given)


def test_unspecified_address_cannot_be_advertised():
    """0.0.0.0 reaches nobody."""
    with pytest.raises(InvalidInput, match="cannot advertise"):
        addresses.resolve_advertise_addr("0.0.0.0", 2377)


def test_packets_between_nodes_may_take_another_way():
    """As in ``docker swarm init --data-path-addr lo``; without one they go where the rest goes."""
    assert addresses.resolve_data_path_addr("lo") == "127.0.0.1"
    assert addresses.resolve_data_path_addr("") == ""
    for wrong in ("0.0.0.0", "10.0.0.1:4789", "eth99.invalid", "fe80::1"):
        with pytest.raises(InvalidInput, match="data path address must be a non-zero IPv4"):
            addresses.resolve_data_path_addr(wrong)


def test_advertised_address_takes_the_listeners_port():
    """An address without a port is completed with the one that is listened on."""
    assert addresses.resolve_advertise_addr("10.0.0.1", 7946) == "10.0.0.1:7946"


@pytest.mark.parametrize(
    ("listening", "inside"),
    [
        ("0.0.0.0:2377", "127.0.0.1:2377"),
        ("[::]:99", "[::1]:99"),
        ("10.0.0.1:7946", "10.0.0.1:7946"),
    ],
)
def test_a_machine_reaches_its_own_listener(listening, inside):
    """Where it listens everywhere, by the loopback device."""
    assert addresses.local_dial_addr(listening) == inside


def test_the_interface_that_has_an_address_says_whether_it_has_a_link():
    assert addresses.has_link("127.0.0.1:2377")
    with mock.patch.object(addresses, "_is_running", return_value=False) as asked:
        assert not addresses.has_link("127.0.0.1:2377")
    asked.assert_called_once_with("lo")


def test_an_address_that_went_with_its_link_leaves_the_way_out():
    for route, linked in (
        (mock.Mock(return_value="10.0.0.9"), True),
        (InvalidInput("none"), False),
    ):
        with mock.patch.object(addresses, "_default_source", side_effect=route):
            assert addresses.has_link("192.0.2.77:2377") is linked


def test_an_interface_stands_for_its_address():
    """As in ``docker swarm init --advertise-addr eth0``."""
    assert addresses.resolve_advertise_addr("lo", 2377) == "127.0.0.1:2377"
    assert addresses.parse_listen_addr("lo:99") == ("127.0.0.1", 99)
    with pytest.raises(InvalidInput, match="advertise address must be a non-zero IP address or"):
        addresses.resolve_advertise_addr("eth99.invalid", 2377)


def test_managers_of_the_settings_get_the_usual_port_and_a_slip_names_its_place():
    given = "10.0.0.1, swarm.example.com:7946,[fd00::1]"
    assert addresses.parse_manager_addrs(given) == (
        "10.0.0.1:2377",
        "swarm.example.com:7946",
        "[fd00::1]:2377",
    )
    with pytest.raises(InvalidInput, match=r"managers: invalid address '10\.0\.0\.1:x'"):
        addresses.parse_manager_addrs("10.0.0.1:x")
