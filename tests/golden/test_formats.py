"""This version applies the logs of each release with the same result, to the byte.

Managers of both apply them side by side. ``format-N.msgpack.gz`` was written by the last release of
format N (:mod:`.format_log`). Its ``logs`` are batches, each with the digest of the resulting
state; its ``fields`` are the field names of all replicated structs; its ``forms``, from
format 7 on, also have their types and defaults.
"""

import gzip
from pathlib import Path

import msgspec
import pytest
from swarmlet.model.json_types import Json
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import decode
from swarmlet.state.formats import NEWEST, SINCE
from swarmlet.state.frozen_copies import as_in_format
from swarmlet.state.store import Store

from tests.golden.format_log import digest, forms, replicated_structs
from tests.releases import FORMATS

LEVELS = sorted(set(FORMATS.values()))


def recorded(level: int) -> Json:
    path = Path(__file__).with_name(f"format-{level}.msgpack.gz")
    return msgspec.msgpack.decode(gzip.decompress(path.read_bytes()))


@pytest.mark.parametrize("level", LEVELS)
def test_log_of_a_release_produces_the_same_state_bytes(level):
    for number, log in enumerate(recorded(level)["logs"]):
        store = Store()
        for index, (data, known) in enumerate(log, start=1):
            outcomes = fsm.apply(store, decode(data), index)
            assert digest(store, outcomes) == known, (number, index, decode(data))


@pytest.mark.parametrize("level", LEVELS)
def test_each_new_field_declares_the_format_that_added_it(level):
    """Otherwise new managers would store a field that old ones skip: see formats.SINCE."""
    known = replicated_structs()
    known["Rested"] = known["PoolSnapshot"]  # its name in format 5
    tables = {table.name: table.since for table in Store().tables}
    for name, fields in recorded(level)["fields"].items():
        since = {**SINCE, snapshot.Snapshot: tables}.get(known[name], {})
        newer = {field for field, came_with in since.items() if came_with > level}
        assert set(fields) | newer == set(known[name].__struct_fields__), name


def test_nothing_in_the_last_released_format_is_changed_or_removed():
    assert sorted(set(recorded(LEVELS[-1])["forms"]) - forms()) == []


def test_a_new_command_field_or_value_begins_a_new_format():
    """See docs/checklists/replicated-command.md."""
    added = sorted(forms() - set(recorded(LEVELS[-1])["forms"]))
    assert LEVELS[-1] < NEWEST or added == []


@pytest.mark.parametrize("level", LEVELS)
def test_each_struct_is_written_with_the_fields_and_the_header_of_its_release(level):
    """The recorded logs do not reach every struct. Managers would report that they differ."""
    known = replicated_structs()
    known["Rested"] = known["PoolSnapshot"]
    for name, fields in recorded(level)["fields"].items():
        kind = known[name]
        if kind is snapshot.Snapshot:
            continue  # it is written table by table
        required = (field.name for field in msgspec.structs.fields(kind) if field.required)
        written = as_in_format(kind(**dict.fromkeys(required)), level)
        if kind.__struct_config__.omit_defaults:
            assert (len(written.__struct_fields__) > 15) == (len(fields) > 15), name
        else:
            assert list(written.__struct_fields__) == fields, name
