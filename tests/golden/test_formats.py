"""What logs of a release mean to this version: the same, to the byte.

Managers of both apply them side by side. ``format-N.msgpack.gz`` was written by the last release
of format N (:mod:`.format_log`): ``logs`` are batches, each with a digest of what its state machine
made of it. ``fields`` are those of all that is replicated, in the first of them.
"""

import gzip
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec import inspect
from swarmlet.model.objects import Task
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import FORMAT, Batch, decode
from swarmlet.state.formats import FIRST, SINCE
from swarmlet.state.store import Store

from tests.golden.format_log import digest

Json = Any


def recorded(level: int) -> Json:
    path = Path(__file__).with_name(f"format-{level}.msgpack.gz")
    return msgspec.msgpack.decode(gzip.decompress(path.read_bytes()))


@pytest.mark.parametrize("level", range(FIRST, FORMAT))
def test_the_log_of_a_release_makes_the_same_bytes(level):
    for number, log in enumerate(recorded(level)["logs"]):
        store = Store()
        for index, (data, known) in enumerate(log, start=1):
            outcomes = fsm.apply(store, decode(data), index)
            assert digest(store, outcomes) == known, (number, index, decode(data))


def structs(info: inspect.Type, found: dict[str, type[msgspec.Struct]]) -> None:
    """All structs that a type can hold."""
    if isinstance(info, inspect.StructType):
        if info.cls.__name__ in found:
            return
        found[info.cls.__name__] = info.cls
        for field in info.fields:
            structs(field.type, found)
    several = (*getattr(info, "types", ()), *getattr(info, "item_types", ()))
    single = (getattr(info, name, None) for name in ("item_type", "key_type", "value_type"))
    for inner in (*several, *filter(None, single)):
        structs(inner, found)


def test_each_new_field_says_with_which_format_it_came():
    """Without that, old managers would skip what new ones store: see formats.SINCE."""
    known: dict[str, type[msgspec.Struct]] = {}
    for root in (Batch, snapshot.Snapshot, Task):
        structs(inspect.type_info(root), known)
    known["Rested"] = known["PoolSnapshot"]  # its name in the recording
    for name, fields in recorded(FIRST)["fields"].items():
        new = {**SINCE, snapshot.Snapshot: snapshot.TABLES_SINCE}.get(known[name], {})
        assert set(fields) | set(new) == set(known[name].__struct_fields__), name
