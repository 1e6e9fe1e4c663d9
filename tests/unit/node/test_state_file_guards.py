"""A node does not start on state files that it would misread, and a crash loses none of them."""

import errno
from pathlib import Path

import pytest
from msgspec.structs import replace
from swarmlet.errors import Damaged
from swarmlet.node.state_dir import FORMAT, NodeFile, StateDir
from swarmlet.runtime import durable

VOTER = NodeFile(listen_addr="127.0.0.1:1", advertise_addr="127.0.0.1:1", voted=True)


def test_a_node_file_of_a_newer_version_is_refused(tmp_path):
    state = StateDir(tmp_path)
    state.save_node(replace(VOTER, format=FORMAT + 1))
    with pytest.raises(Damaged, match=f"has format {FORMAT + 1}"):
        state.load_node()


def test_a_voter_does_not_start_with_an_empty_log_folder(tmp_path):
    state = StateDir(tmp_path)
    state.keyring.open()
    state.raft.mkdir()
    with pytest.raises(Damaged, match="log of this manager is missing"):
        state.check_raft(VOTER)


@pytest.fixture
def state(tmp_path):
    """The state directory of a manager, with a log."""
    state = StateDir(tmp_path)
    state.save_node(VOTER)
    for path in (state.identity.node, state.identity.ca, state.raft / "log"):
        path.parent.mkdir(exist_ok=True)
        path.write_text("data")
    return state


def files_at_each_sync(monkeypatch, root):
    """Returns a list that gets each synced directory, with the paths that exist at that time."""
    syncs = []

    def record(directory):
        paths = {str(path.relative_to(root)) for path in root.rglob("*")}
        syncs.append((str(directory.relative_to(root)), paths))

    monkeypatch.setattr(durable, "sync_directory", record)
    return syncs


def test_the_folder_for_a_log_that_is_set_aside_is_synced_before_the_log_moves(state, monkeypatch):
    syncs = files_at_each_sync(monkeypatch, state.root)
    state.set_raft_aside()
    assert any(
        name == "set-aside" and {"set-aside/1", "raft/log"} <= paths for name, paths in syncs
    )


def test_a_log_that_is_set_aside_is_synced_into_its_new_folder(state, monkeypatch):
    syncs = files_at_each_sync(monkeypatch, state.root)
    state.set_raft_aside()
    assert any(name == "set-aside/1" and "set-aside/1/raft/log" in paths for name, paths in syncs)


def test_a_wiped_log_is_renamed_durably_before_its_files_are_deleted(state, monkeypatch):
    syncs = files_at_each_sync(monkeypatch, state.root)
    state.wipe()
    assert any(name == "." and "raft.tmp/log" in paths for name, paths in syncs)


def test_a_log_on_a_disk_of_its_own_is_set_aside_by_copying(state, monkeypatch):
    rename = Path.rename

    def refuse_mount_point(path, target):
        if path == state.raft:
            raise OSError(errno.EBUSY, "a mount point cannot be renamed")
        return rename(path, target)

    monkeypatch.setattr(Path, "is_mount", lambda path: path == state.raft)
    monkeypatch.setattr(Path, "rename", refuse_mount_point)
    assert (state.set_raft_aside() / "raft/log").read_text() == "data"


def test_an_empty_log_folder_is_not_set_aside(state):
    (state.raft / "log").unlink()
    assert (state.set_raft_aside(), state.logs_set_aside()) == (None, [])


def test_damaged_state_files_are_all_set_aside_without_overwriting_those_set_aside_before(tmp_path):
    state = StateDir(tmp_path)
    names = ("raft/log", "raft.key", "identity/node.pem", "node.json", "tasks/a", "volumes.json")
    for text in ("first", "second"):
        for path in map(tmp_path.joinpath, (*names, "images/blob")):
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        state.set_member_aside()
        state.require_no_leftovers()
    assert {(state.damaged / name).read_text() for name in names} == {"second"}
    assert {(state.set_aside / "damaged-1" / name).read_text() for name in names} == {"first"}
    assert (state.images / "blob").exists()
