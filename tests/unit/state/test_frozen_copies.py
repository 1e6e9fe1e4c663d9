"""A snapshot of an older format has the bytes that its release wrote."""

import msgpack
import msgspec
import pytest
from swarmlet.model.recovery import VolumeGap
from swarmlet.model.volumes.records import StaleData, VolumeGroup
from swarmlet.state import formats, snapshot
from swarmlet.state.frozen_copies import as_in_format
from swarmlet.state.store import Store


def store_with(stale, level):
    store = Store()
    store.format = level
    store.volumes.add(VolumeGroup(names=("data",), stale=(stale,)))
    return store


def test_an_older_format_omits_a_later_field_even_if_the_struct_writes_its_defaults():
    data = snapshot.snapshot_store(store_with(StaleData("n1"), formats.V0_5))()
    assert msgpack.packb({"node_id": "n1", "volumes": [], "moved_as": 0}) in data


@pytest.mark.parametrize("level", [formats.V0_5, formats.V0_6])
def test_a_newer_field_that_is_set_survives_a_snapshot_in_an_older_format(level):
    stale = StaleData("n1", is_superseded=True)
    restored = snapshot.restore_store(snapshot.snapshot_store(store_with(stale, level))())
    assert restored.volumes.get("data").stale == (stale,)


def test_adding_a_sixteenth_field_to_a_struct_changes_no_byte_of_an_older_format(monkeypatch):
    def holder(size):
        fields = [(f"field_{number}", int, 0) for number in range(size)]
        inner = msgspec.defstruct("Inner", fields, omit_defaults=True, frozen=True, rename="pascal")
        places = [("plain", inner, inner()), ("one", inner | None, None)]
        places += [("many", tuple[inner, ...], ()), ("named", dict[str, inner], {})]
        outer = msgspec.defstruct("Outer", places, omit_defaults=True, tag=True)
        value = inner(field_3=7)
        return inner, [outer(), outer(value, value, (value,), {"a": value})]

    _, released = holder(15)
    grown, current = holder(16)
    monkeypatch.setitem(formats.SINCE, grown, {"field_15": formats.NEWEST})
    encode = msgspec.msgpack.encode
    assert encode(current) != encode(released)
    assert encode(as_in_format(current, formats.NEWEST - 1)) == encode(released)


def test_a_command_of_an_older_format_lacks_later_fields_also_inside_a_mapping():
    gaps = {"data": VolumeGap("it is lost", offered_node="n1")}
    assert formats.downgrade(gaps, formats.V0_5) == {"data": VolumeGap("it is lost")}
