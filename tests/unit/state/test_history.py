"""The history of a service: which changes it records, and how long it keeps them."""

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


def recorded_changes(world: World) -> list[tuple[int, ServiceSpec | None, ServiceSpec | None]]:
    steps = history.spec_changes(world.store, world.found())
    return [(step.revision.version, step.before, step.after) for step in steps]


def test_a_change_has_its_author_time_version_and_both_specs():
    world = World()
    web1, web2, web3 = (labelled(text) for text in ("1", "2", "3"))
    first, second = put(world, web1), put(world, web2)
    third = put(world, web3, THE_CLUSTER, "it failed")
    assert recorded_changes(world) == [
        (third, web2.spec, web3.spec),
        (second, web1.spec, web2.spec),
        (first, None, web1.spec),
    ]
    oldest, _, newest = world.store.history("web")
    assert (oldest.author, oldest.at, oldest.reason) == (ANN, world.now, "")
    assert (newest.author, newest.reason) == (THE_CLUSTER, "it failed")
    assert [step.created for step in history.spec_changes(world.store, world.found())] == [0, 0, 1]


def test_write_of_an_unchanged_spec_adds_no_revision():
    """Hourly deployments of an unchanged stack must not push real changes out of the history."""
    world = World()
    put(world, labelled("1"))
    put(world, labelled("1"))
    assert len(world.store.history("web")) == 1


def test_refused_write_adds_no_revision():
    world = World()
    put(world, labelled("1"))
    world.do(PutService(service=labelled("2"), expect=77, author=ANN))
    assert len(world.store.history("web")) == 1


def test_write_without_an_author_adds_no_revision():
    """Old logs have no authors, and managers that start from different snapshots must agree."""
    world = World()
    put(world, labelled("1"), None)
    assert world.store.history("web") == ()
    put(world, labelled("2"))
    assert [step.before for step in history.spec_changes(world.store, world.found())] == [
        labelled("1").spec
    ]


def test_removing_a_service_deletes_its_history():
    world = World()
    put(world, labelled("1"))
    world.ok(DeleteService(id="web"))
    put(world, labelled("2"))
    assert len(world.store.history("web")) == 1


def test_history_keeps_only_the_latest_changes():
    world = World()
    versions = [put(world, labelled(str(number))) for number in range(history.KEPT + 5)]
    assert [version for version, _, _ in recorded_changes(world)] == versions[
        : -history.KEPT - 1 : -1
    ]


def test_history_of_a_large_service_drops_old_specs_but_keeps_the_revisions():
    world = World()
    size = history.SPEC_BYTES // 2
    versions = [put(world, labelled(str(number) * size)) for number in range(5)]
    assert [version for version, _, _ in recorded_changes(world)] == versions[::-1]
    (_, before, after), (_, none, between), (_, _, unknown), *_ = recorded_changes(world)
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


def test_history_does_not_store_registry_credentials():
    world = World()
    put(world, replace(labelled("1"), registry_auth="hush"))
    put(world, replace(labelled("2"), registry_auth="hush!"))
    assert b"hush" not in repr(world.store.history("web")).encode()


@pytest.mark.parametrize("fields", [11, 12])
def test_older_snapshots_with_fewer_tables_still_load(fields):
    world = World()
    put(world, labelled("1"))
    whole = msgspec.msgpack.decode(snapshot.snapshot_store(world.store)())
    again = snapshot.restore_store(msgspec.msgpack.encode(whole[:fields]))
    assert again.service("web") == world.found()
    assert len(again.history("web")) == (1 if fields == 12 else 0)


@pytest.mark.parametrize("count", [2, 3])
def test_specs_that_exactly_fill_the_limit_are_kept(monkeypatch, count):
    world = World()
    put(world, labelled("0"))
    monkeypatch.setattr(history, "SPEC_BYTES", len(msgspec.msgpack.encode(world.found().spec)))
    for number in range(1, count):
        put(world, labelled(str(number)))
    assert world.store.history("web")[-1].before


def test_a_revision_shows_its_own_replicas_unless_its_spec_was_dropped(monkeypatch):
    world = World()
    put(world, labelled("1"))
    history.pin_replicas(world.store, a_service(replicas=7))
    assert recorded_changes(world)[0][2].replicas == 7
    monkeypatch.setattr(history, "SPEC_BYTES", 0)
    put(world, labelled("2"))
    assert recorded_changes(world)[1][2] is None
