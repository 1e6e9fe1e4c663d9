"""Managers of two versions hold identical state, whatever the order of upgrades."""

from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.model.specs import Role, ServiceSpec
from swarmlet.state import formats, fsm, snapshot
from swarmlet.state.commands import FORMAT, AnyCommand, Batch, PutNode, decode, encode
from swarmlet.state.formats import FIRST
from swarmlet.state.store import Store

from tests.fakes.world import START, a_node
from tests.property.commands import commands, resolved

NAMES = ("m1", "m2", "m3")

#: Node commands are left out, because the test controls membership itself.
_NODES = {"PutNode", "DeleteNode", "ChangeNodes"}
wishes = commands.filter(lambda command: type(command).__name__ not in _NODES)


@pytest.fixture(scope="module", autouse=True)
def labels_are_new():
    """Pretend that the ``labels`` field of services is new in the latest format."""
    with mock.patch.dict(formats.SINCE, {ServiceSpec: {"labels": FORMAT}}):
        yield


class Member:
    """A model of a manager. The older version reads format FIRST, and drops unknown fields."""

    def __init__(self, *, upgraded: bool = False) -> None:
        self.reads = FORMAT if upgraded else FIRST
        self.store = Store()
        self.applied = 0

    def apply(self, log: list[bytes]) -> None:
        """Apply the log entries that this manager has not applied yet."""
        for data in log[self.applied :]:
            self.applied += 1
            batch = decode(data)
            assert batch.format <= self.reads, "this member would stop"
            if self.reads < FORMAT:
                batch = Batch(batch.format, batch.at, formats.downgrade(batch.commands, self.reads))
            fsm.apply(self.store, batch, self.applied)

    def restart(self, *, upgraded: bool) -> None:
        """Restart from this manager's own snapshot, as the older or the newer version."""
        state = snapshot.snapshot_store(self.store)()
        self.reads = FORMAT if upgraded else FIRST
        assert msgspec.msgpack.decode(state)[0] <= self.reads, "this member would stop"
        self.store = snapshot.restore_store(state)

    def propose(self, log: list[bytes], wish: AnyCommand) -> None:
        """Append a command in the format that this manager, which may lag, considers current."""
        level = min(self.store.format, self.reads)
        log.append(encode((resolved(self.store, wish),), START, level))


class Managers:
    """Three managers, all of the older release at first."""

    def __init__(self) -> None:
        self.log = [
            encode(
                tuple(
                    PutNode(node=replace(a_node(name), role=Role.MANAGER), expect=0)
                    for name in NAMES
                ),
                START,
                FIRST,
            )
        ]
        self.members = {name: Member() for name in NAMES}
        self.catch_up()

    def catch_up(self) -> None:
        for member in self.members.values():
            member.apply(self.log)

    def lead(self, name: str, connected: frozenset[str]) -> None:
        """Let a leader connected to these members raise the format, if it is upgraded."""
        leader = self.members[name]
        leader.apply(self.log)
        reads = {other: self.members[other].reads for other in connected}
        level = formats.common_format(leader.store.nodes(), reads)
        if leader.reads == FORMAT and level > leader.store.format:
            self.log.append(encode((), START, level))

    def is_raised(self) -> bool:
        return any(decode(data).format > FIRST for data in self.log)


names = st.sampled_from(NAMES)
scenes = st.lists(
    st.one_of(
        st.tuples(st.just("propose"), names, wishes),
        st.tuples(st.just("propose"), names, wishes),
        st.tuples(st.just("upgrade"), names, st.none()),
        st.tuples(st.just("go back"), names, st.none()),
        st.tuples(st.just("lead"), names, st.frozensets(names, min_size=2)),
        st.tuples(st.just("apply"), names, st.none()),
    ),
    max_size=25,
)


@given(scenes, wishes)
def test_managers_of_two_versions_hold_byte_identical_state(scene, last):
    """And none is sent what it cannot read: there is a way back until the format is raised."""
    managers = Managers()
    for what, name, more in scene:
        member = managers.members[name]
        if what == "propose":
            member.propose(managers.log, more)
        elif what == "lead":
            managers.lead(name, more)
        elif what == "apply":
            member.apply(managers.log)
        elif what == "upgrade" or not managers.is_raised():
            member.restart(upgraded=what == "upgrade")
    managers.catch_up()
    assert len({snapshot.snapshot_store(one.store)() for one in managers.members.values()}) == 1

    for member in managers.members.values():
        member.restart(upgraded=True)
    managers.lead("m1", frozenset(NAMES))
    managers.catch_up()
    managers.members["m2"].propose(managers.log, last)
    managers.catch_up()
    assert decode(managers.log[-1]).format == FORMAT
    assert len({snapshot.snapshot_store(one.store)() for one in managers.members.values()}) == 1


def test_an_absent_manager_prevents_raising_the_log_format():
    """The manager may return with any version. Workers do not count, as they have no log."""
    managers = [replace(a_node(name), role=Role.MANAGER) for name in NAMES]
    nodes = [*managers, a_node("w1")]
    assert formats.common_format(nodes, {"m1": 7, "m2": 6, "m3": 9, "w1": 5}) == 6
    assert formats.common_format(nodes, {"m1": 7, "m2": 6}) == FIRST
    assert formats.common_format([], {}) == FIRST
