"""A node does not start on state files that it would misread."""

import pytest
from msgspec.structs import replace
from swarmlet.errors import Damaged
from swarmlet.node.state_dir import FORMAT, NodeFile, StateDir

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
