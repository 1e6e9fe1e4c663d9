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
    state = StateDir(tmp_path)
    state.save_node(FILE)
    assert state.load_node() == FILE


def test_interrupted_init_is_cleaned_up_at_the_next_start(tmp_path):
    state = StateDir(tmp_path)
    state.prepare()
    state.mark_incomplete()
    state.save_node(FILE)
    state.raft.mkdir()
    StateDir(tmp_path).prepare()
    assert list(tmp_path.iterdir()) == []


def test_a_key_that_a_crash_left_half_written_is_removed_at_the_next_start(tmp_path):
    (tmp_path / "raft.key.tmp").write_bytes(b"key")
    StateDir(tmp_path).prepare()
    assert list(tmp_path.iterdir()) == []


def test_completed_init_is_kept_at_the_next_start(tmp_path):
    state = StateDir(tmp_path)
    state.prepare()
    state.mark_incomplete()
    state.save_node(FILE)
    state.mark_complete()
    StateDir(tmp_path).prepare()
    assert state.load_node() == FILE


def test_completing_an_init_syncs_the_state_directory(tmp_path):
    """If the marker returned after a power cut, the next start would wipe the cluster."""
    state = StateDir(tmp_path)
    state.mark_incomplete()
    with mock.patch.object(durable, "sync_directory") as sync:
        state.mark_complete()
    sync.assert_called_once_with(tmp_path)


def test_failed_wipe_is_finished_at_the_next_start(tmp_path):
    """Files that could not be removed must not look like a member that lost its identity."""
    state = StateDir(tmp_path)
    state.save_node(FILE)
    state.raft.mkdir()
    (state.raft / "log").touch()
    with mock.patch.object(shutil, "rmtree"):
        state.wipe()
    StateDir(tmp_path).prepare()
    assert list(tmp_path.iterdir()) == []


def test_wipe_after_a_failed_init_works_on_a_full_disk(tmp_path):
    """The wipe reuses the marker file of the init."""
    state = StateDir(tmp_path)
    state.mark_incomplete()
    state.save_node(FILE)
    with mock.patch.object(durable, "save_file", side_effect=DiskFailed("full")):
        state.wipe()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", [b"{", b'{"listen_addr": "h\xff:1", "advertise_addr": "h:1"}'])
def test_damaged_node_file_error_has_the_path_and_advice(tmp_path, content):
    state = StateDir(tmp_path)
    (tmp_path / "node.json").write_bytes(content)
    with pytest.raises(Damaged, match=r"node\.json") as caught:
        state.load_node()
    assert "--replace" in (caught.value.advice or "")  # otherwise a rejoined manager counts twice


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("node.json", StateDir.load_node),
        ("raft.key", StateDir.load_identity),
        ("identity/node.pem", StateDir.load_identity),
    ],
)
def test_disk_error_is_not_reported_as_a_damaged_file(tmp_path, unreadable, name, read):
    """The advice for a damaged file is to restore it or remove the node, but a disk may recover."""
    state = StateDir(tmp_path)
    (tmp_path / "identity").mkdir()
    (tmp_path / name).symlink_to(unreadable)
    with pytest.raises(DiskFailed, match=name) as caught:
        read(state)
    assert "dmesg" in (caught.value.advice or "")


def test_manager_that_lost_its_log_does_not_start_with_an_empty_one(tmp_path):
    """A member that lost its vote could vote twice; it must join under a new ID."""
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
def test_address_with_an_invalid_port_is_refused(given):
    with pytest.raises(InvalidInput, match="invalid address"):
        addresses.split_host_port(given)


def test_unspecified_address_cannot_be_advertised():
    with pytest.raises(InvalidInput, match="cannot advertise"):
        addresses.resolve_advertise_addr("0.0.0.0", 2377)


def test_data_path_address_must_be_an_ipv4_address_or_an_interface():
    assert addresses.resolve_data_path_addr("lo") == "127.0.0.1"
    assert addresses.resolve_data_path_addr("") == ""
    for wrong in ("0.0.0.0", "10.0.0.1:4789", "eth99.invalid", "fe80::1"):
        with pytest.raises(InvalidInput, match="data path address must be a non-zero IPv4"):
            addresses.resolve_data_path_addr(wrong)


def test_advertised_address_takes_the_listeners_port():
    assert addresses.resolve_advertise_addr("10.0.0.1", 7946) == "10.0.0.1:7946"


@pytest.mark.parametrize(
    ("listening", "inside"),
    [
        ("0.0.0.0:2377", "127.0.0.1:2377"),
        ("[::]:99", "[::1]:99"),
        ("10.0.0.1:7946", "10.0.0.1:7946"),
    ],
)
def test_wildcard_listener_is_dialled_on_loopback(listening, inside):
    assert addresses.local_dial_addr(listening) == inside


def test_has_link_checks_the_carrier_of_the_interface_with_the_address():
    assert addresses.has_link("127.0.0.1:2377")
    with mock.patch.object(addresses, "_is_running", return_value=False) as is_running:
        assert not addresses.has_link("127.0.0.1:2377")
    is_running.assert_called_once_with("lo")


def test_has_link_falls_back_to_the_default_route_for_a_lost_address():
    for route, linked in (
        (mock.Mock(return_value="10.0.0.9"), True),
        (InvalidInput("none"), False),
    ):
        with mock.patch.object(addresses, "_default_source", side_effect=route):
            assert addresses.has_link("192.0.2.77:2377") is linked


def test_interface_name_resolves_to_its_address():
    """As in ``docker swarm init --advertise-addr eth0``."""
    assert addresses.resolve_advertise_addr("lo", 2377) == "127.0.0.1:2377"
    assert addresses.parse_listen_addr("lo:99") == ("127.0.0.1", 99)
    with pytest.raises(InvalidInput, match="advertise address must be a non-zero IP address or"):
        addresses.resolve_advertise_addr("eth99.invalid", 2377)


def test_managers_setting_gets_the_default_port_and_reports_invalid_addresses():
    given = "10.0.0.1, swarm.example.com:7946,[fd00::1]"
    assert addresses.parse_manager_addrs(given) == (
        "10.0.0.1:2377",
        "swarm.example.com:7946",
        "[fd00::1]:2377",
    )
    with pytest.raises(InvalidInput, match=r"managers: invalid address '10\.0\.0\.1:x'"):
        addresses.parse_manager_addrs("10.0.0.1:x")
