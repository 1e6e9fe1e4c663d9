"""A request that fails and changes nothing is no alarm, and hides none."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import operations, user_requests
from swarmlet.control.volumes.settings import backup_spec, verify_spec
from swarmlet.features.volumes.messages import RequestRefused, error_reply
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase

from tests.fakes.volumes import with_volumes
from tests.unit.control.volumes.cluster import lose, wait
from tests.unit.control.volumes.test_protection import ask_restore, backed_up, listed_reasons
from tests.unit.control.volumes.test_volumes import notes


def ask(world, kind, **changes):
    """Request a backup or a verification, with ``changes`` to the service's settings."""
    view, group = world.store, world.group()
    spec = backup_spec(view, group, {})
    if kind is Kind.BACKUP:
        group = user_requests.back_up(view, group, replace(spec, **changes), "r")
    else:
        spec = replace(verify_spec(view, group, spec), **changes)
        group = user_requests.verify(group, spec, "", "r")
    world.ok(operations.write(group))
    world.rest()


def test_a_restore_that_fails_before_it_replaces_data_is_no_problem_but_is_shown_for_a_while():
    world = backed_up()
    world.failing = {Kind.RESTORE}
    ask_restore(world)
    assert (listed_reasons(world), world.group().requested) == ([], None)
    assert [result.failures for result in world.group().outcomes if result.request_id] == [1]
    assert "restore on node host-n1 failed: refused" in notes(world)
    wait(world, 1800)
    assert "failed" not in notes(world)


def test_a_failed_restore_is_no_longer_shown_after_a_restore_that_succeeds():
    world = backed_up()
    world.failing = {Kind.RESTORE}
    ask_restore(world)
    world.failing = set()
    ask_restore(world)
    assert "failed" not in notes(world)


def test_a_restore_that_fails_while_it_replaces_data_is_a_problem():
    world = backed_up()
    world.failing = {Phase.INSTALL}
    ask_restore(world)
    assert "restore on node host-n1 failed" in "".join(listed_reasons(world))


def test_a_failed_restore_is_listed_among_the_problems_while_the_volumes_node_is_lost():
    world = backed_up()
    lose(world)
    world.failing = {Kind.RESTORE}
    ask_restore(world, target="n2")
    assert "restore on node host-n2 failed" in "".join(listed_reasons(world))


@pytest.mark.parametrize(
    ("kind", "changes", "is_problem"),
    [
        (Kind.BACKUP, {}, True),
        (Kind.BACKUP, {"repository": "//b/"}, True),
        (Kind.BACKUP, {"repository": "/typo"}, False),
        (Kind.BACKUP, {"secret_id": "typo"}, False),
        (Kind.BACKUP, {"command": "typo"}, False),
        (Kind.VERIFY, {}, True),
        (Kind.VERIFY, {"backup_id": "1"}, True),
        (Kind.VERIFY, {"backup_id": "typo"}, False),
        (Kind.VERIFY, {"repository": "/typo"}, False),
    ],
)
def test_a_failed_request_is_a_problem_only_if_it_used_the_services_own_backup_settings(
    kind, changes, is_problem
):
    world = backed_up()
    world.failing = {kind}
    ask(world, kind, **changes)
    assert bool(listed_reasons(world)) is is_problem


def test_a_refusal_does_not_hide_that_the_latest_backup_has_failed_its_verification():
    world = backed_up(backup_verify="true")
    world.failing = {Phase.TRIAL}
    wait(world, 3600)
    alarm = listed_reasons(world)
    world.failing = {Kind.VERIFY}
    ask(world, Kind.VERIFY, backup_id="typo")
    assert listed_reasons(world) == alarm != []


def test_a_verification_without_a_health_check_does_not_mark_the_backup_as_bad():
    world = backed_up()
    world.hanging = {Phase.TRIAL}
    ask(world, Kind.VERIFY)
    world.answer(world.calls.pop(), error_reply(RequestRefused("no health check")))
    assert (listed_reasons(world), world.group().refuted_id) == ([], "")
    assert "no health check" in notes(world)


def test_no_backup_begins_while_a_refused_one_may_still_be_creating_its_repository():
    world = backed_up()
    world.service(with_volumes("two", "other", volumes_policy="stay"))
    world.rest()
    world.failing = {Kind.BACKUP}
    ask(world, Kind.BACKUP, repository="/new")
    world.failing = set()
    request = user_requests.back_up(
        world.store, world.group("other"), BackupSpec(repository="/new"), "second"
    )
    world.ok(operations.write(request))
    world.rest()
    assert not world.group("other").backups
    wait(world, 10)
    assert world.group("other").backups


def test_a_backup_with_a_failed_part_is_a_problem_and_is_tried_three_times(monkeypatch):
    world = backed_up()
    answer = world.answer
    with monkeypatch.context() as patch:
        patch.setattr(world, "answer", lambda c, r: answer(c, replace(r, has_failed_part=True)))
        saved = len(world.backups)
        wait(world, 3600)
        for _ in range(5):
            wait(world, 500)
        assert len(world.backups) == saved + 3
        assert "backup on node host-n1 failed" in "".join(listed_reasons(world))
    wait(world, 3600)
    assert listed_reasons(world) == []
