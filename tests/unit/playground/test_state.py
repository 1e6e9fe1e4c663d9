"""Saving and loading a playground's state file, and the errors for a missing or damaged one."""

from unittest.mock import Mock

import msgspec
import pytest
from swarmlet.errors import Damaged, NotFound
from swarmlet.playground import provision, state
from swarmlet.playground.layout import PlaygroundLayout, PlaygroundRoots
from swarmlet.playground.state import HostRecord, PlaygroundRecord


@pytest.fixture
def layout(tmp_path):
    return PlaygroundLayout(
        "lab", PlaygroundRoots(run=tmp_path / "run", state=tmp_path / "s", data=tmp_path / "d")
    )


RECORD = PlaygroundRecord(
    name="lab",
    network="10.99.0.0/24",
    gateway="10.99.0.254",
    hosts=(HostRecord("m1", "manager", "10.99.0.1"),),
    data_root="/data",
    daemon=("swarmlet", "daemon"),
)


def test_a_saved_playground_record_is_loaded_unchanged(layout):
    state.save_record(layout, RECORD)
    assert state.load_record(layout) == RECORD
    assert list(layout.state_file.parent.iterdir()) == [layout.state_file]


def test_shared_folders_are_removed_only_with_the_last_playground(layout, tmp_path, monkeypatch):
    """The folders look empty while hosts have mounts on them."""
    (shared := tmp_path / "containerd").mkdir()
    monkeypatch.setattr(provision, "_CONTAINERD", shared)
    for part in ("cgroups", "_remove_network", "_remove_cgroups", "_remove_folder"):
        monkeypatch.setattr(provision, part, Mock())
    other = PlaygroundLayout("other", layout.roots)
    state.save_record(other, RECORD)
    provision.remove(layout)
    assert shared.exists()
    provision.remove(other)
    assert not shared.exists()


def test_no_state_file_means_there_is_no_such_playground(layout):
    with pytest.raises(NotFound, match="no playground named lab") as caught:
        state.load_record(layout)
    assert caught.value.advice == "create it: swarmlet playground up --name lab"
    assert state.find_record(layout) is None


@pytest.mark.parametrize("text", ["", "{", "[]", '{"name": "lab"}'])
def test_a_damaged_state_file_is_named_and_does_not_stop_cleaning_up(layout, text):
    state.save_record(layout, RECORD)
    layout.state_file.write_text(text)
    with pytest.raises(Damaged, match=str(layout.state_file)):
        state.load_record(layout)
    assert state.find_record(layout) is None


def test_a_state_file_of_a_later_format_is_refused(layout):
    state.save_record(layout, msgspec.structs.replace(RECORD, format=99))
    with pytest.raises(Damaged, match="format 99"):
        state.load_record(layout)
