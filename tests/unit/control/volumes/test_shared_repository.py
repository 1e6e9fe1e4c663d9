"""Volume groups that use one repository: readers go side by side, and a writer goes alone."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import operations, settings, user_requests
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import VolumeOperation
from swarmlet.state import formats
from swarmlet.state.commands import encode

from tests.fakes.volumes import with_volumes
from tests.unit.control.recovery.lost_cluster import LostCluster

NAMES = ("a", "b", "c")


@pytest.fixture
def world():
    """Three volumes with a backup each, and nodes that answer only when a test says so."""
    world = LostCluster()
    world.deploy(*(with_volumes(f"db-{name}", name) for name in NAMES))
    world.back_up()
    world.hanging = {Kind.BACKUP, Kind.RESTORE, Kind.VERIFY}
    return world


def ask(world, name, kind):
    view, group = world.store, world.group(name)
    spec = settings.backup_spec(view, group, {})
    ident = world.new_id()
    if kind is Kind.BACKUP:
        asked = user_requests.back_up(view, group, spec, ident)
    else:
        spec = replace(spec, backup_id=group.backups[-1].backup_id, service_id=f"db-{name}")
        op = VolumeOperation(kind=kind, target="", names=(name,), request_id=ident, backup=spec)
        asked = user_requests.verify(group, spec, group.primary, ident)
        if kind is Kind.RESTORE:
            asked = user_requests.restore(view, group, op)
    world.ok(operations.write(asked))
    world.rest()


def users(world):
    """What each group does in the repository now."""
    groups = world.store.volumes.ordered()
    return {g.id: op.kind for g in groups for op in g.operations if op.repository}


def finish(world, name):
    """Let the nodes answer until a group's present operation has ended."""
    while call := next((call for call in world.calls if name in call.op.names), None):
        world.advance(call)
        if call not in world.calls:
            world.rest()


def test_a_recovery_restores_all_volumes_of_a_repository_at_once(world):
    world.recover()
    assert users(world) == dict.fromkeys(NAMES, Kind.RESTORE)
    world.hanging.clear()
    world.go_on()
    assert world.runs() == {f"db-{name}" for name in NAMES}


def test_restores_take_turns_while_a_manager_has_format_9(world, monkeypatch):
    monkeypatch.setattr("tests.fakes.world.encode", lambda *args: encode(*args, formats.V0_5))
    world.store.format = world.store.effective_format = formats.V0_5
    for name in NAMES:
        ask(world, name, Kind.RESTORE)
    for name in NAMES:
        assert users(world) == {name: Kind.RESTORE}
        finish(world, name)


def test_a_backup_waits_until_all_readers_of_its_repository_have_ended(world):
    ask(world, "a", Kind.RESTORE)
    ask(world, "b", Kind.VERIFY)
    ask(world, "c", Kind.BACKUP)
    assert users(world) == {"a": Kind.RESTORE, "b": Kind.VERIFY}
    finish(world, "a")
    assert users(world) == {"b": Kind.VERIFY}
    finish(world, "b")
    assert users(world) == {"c": Kind.BACKUP}


def test_all_restores_that_have_waited_for_a_backup_begin_together(world):
    ask(world, "c", Kind.BACKUP)
    ask(world, "a", Kind.RESTORE)
    ask(world, "b", Kind.RESTORE)
    assert users(world) == {"c": Kind.BACKUP}
    finish(world, "c")
    assert users(world) == {"a": Kind.RESTORE, "b": Kind.RESTORE}
