"""What is remembered of changes of services, and for how long."""

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.model.objects import THE_CLUSTER, Author, Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.state import history, snapshot
from swarmlet.state.commands import DeleteService, PutService

from tests.fakes.world import World, a_service

ANN = Author(user="ann", program="swarmlet/1", node_id="m1")


def labelled(text: str) -> Service:
    service = a_service()
    return replace(service, spec=replace(service.spec, labels={"note": text}))


def put(world: World, service: Service, author: Author | None = ANN, reason: str = "") -> int:
    """Write a service; returns its version."""
    old = world.store.service(service.id)
    expect = old.version if old else 0
    world.ok(PutService(service=service, expect=expect, author=author, reason=reason))
    return world.store.index


def told(world: World) -> list[tuple[int, ServiceSpec | None, ServiceSpec | None]]:
    steps = history.spec_changes(world.store, world.found())
    return [(step.revision.version, step.before, step.after) for step in steps]


def test_a_change_has_its_author_time_version_and_both_specs():
    world = World()
    one, two, three = (labelled(text) for text in ("1", "2", "3"))
    first, second = put(world, one), put(world, two)
    third = put(world, three, THE_CLUSTER, "it failed")
    assert told(world) == [
        (third, two.spec, three.spec),
        (second, one.spec, two.spec),
        (first, None, one.spec),
    ]
    oldest, _, newest = world.store.history("web")
    assert (oldest.author, oldest.at, oldest.reason) == (ANN, world.now, "")
    assert (newest.author, newest.reason) == (THE_CLUSTER, "it failed")
    assert [step.created for step in history.spec_changes(world.store, world.found())] == [0, 0, 1]


def test_what_changes_no_spec_is_no_change():
    """A stack that is deployed every hour as it is must not push out who changed it."""
    world = World()
    put(world, labelled("1"))
    put(world, labelled("1"))
    assert len(world.store.history("web")) == 1


def test_what_was_refused_is_not_remembered():
    world = World()
    put(world, labelled("1"))
    world.do(PutService(service=labelled("2"), expect=77, author=ANN))
    assert len(world.store.history("web")) == 1


def test_a_log_of_before_leaves_no_history():
    """Managers that begin from snapshots of different age would not hold the same."""
    world = World()
    put(world, labelled("1"), None)
    assert world.store.history("web") == ()
    put(world, labelled("2"))
    assert [step.before for step in history.spec_changes(world.store, world.found())] == [
        labelled("1").spec
    ]


def test_a_history_goes_with_its_service():
    world = World()
    put(world, labelled("1"))
    world.ok(DeleteService(id="web"))
    put(world, labelled("2"))
    assert len(world.store.history("web")) == 1


def test_the_latest_changes_are_kept():
    world = World()
    versions = [put(world, labelled(str(number))) for number in range(history.KEPT + 5)]
    assert [version for version, _, _ in told(world)] == versions[: -history.KEPT - 1 : -1]


def test_who_changed_a_large_service_stays_longer_than_what():
    world = World()
    size = history.SPEC_BYTES // 2
    versions = [put(world, labelled(str(number) * size)) for number in range(5)]
    assert [version for version, _, _ in told(world)] == versions[::-1]
    (_, before, after), (_, none, between), (_, _, unknown), *_ = told(world)
    assert None not in {before and before.name, after and after.name}
    assert (none, between) == (None, before)
    assert unknown is None
    assert [step.created for step in history.spec_changes(world.store, world.found())] == [
        0,
        0,
        0,
        0,
        1,
    ]


def test_the_login_for_pulls_is_not_remembered():
    world = World()
    put(world, replace(labelled("1"), registry_auth="hush"))
    put(world, replace(labelled("2"), registry_auth="hush!"))
    assert b"hush" not in repr(world.store.history("web")).encode()


@pytest.mark.parametrize("fields", [11, 12])
def test_snapshots_of_before_still_load(fields):
    world = World()
    put(world, labelled("1"))
    whole = msgspec.msgpack.decode(snapshot.snapshot_store(world.store)())
    again = snapshot.restore_store(msgspec.msgpack.encode(whole[:fields]))
    assert again.service("web") == world.found()
    assert len(again.history("web")) == (1 if fields == 12 else 0)
