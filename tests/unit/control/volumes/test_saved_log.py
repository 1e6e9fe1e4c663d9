"""Up to when a database can be restored: the line, the gauge, and what is stored for them."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import notes, operations, saved_log
from swarmlet.features.volumes.leader import VOLUME_AT_RISK, volume_metrics
from swarmlet.model.volumes.databases import DatabaseReport
from swarmlet.model.volumes.records import OperationKind
from swarmlet.runtime.clock import SECOND, format_time
from swarmlet.state import formats

from tests.unit.control.volumes.cluster import wait
from tests.unit.control.volumes.test_databases import (
    BACKUPS,
    deployed,
    lose_primary,
    order,
    protected,
    report,
)

KEEPS_UP = "can be restored up to about a minute ago"
UNKNOWN = "it is not known up to when"


class Leader:
    """It asks the database's node as the real one does, and counts its writes."""

    def __init__(self, world):
        self.world = world
        self.heard = None
        self.writes = 0

    def hear(self, saved_until=None, **fields):
        """Without a time, the node does not answer."""
        world = self.world
        answer = None
        if saved_until is not None:
            report(world, **{"log_error": ""} | fields)
            answer = order(world), DatabaseReport(saved_until=saved_until)
        self.heard = saved_log.after_report(self.heard, world.group(), answer, world.now)
        group = saved_log.with_saved_until(world.store, world.group(), self.heard, world.now)
        if group != world.group():
            world.ok(operations.write(group))
            self.writes += 1

    @property
    def lines(self):
        return "\n".join(notes.risk_lines(self.world.store, self.world.group(), self.world.now))

    @property
    def gauge(self):
        samples = volume_metrics(self.world.store, self.world.now, {"data": self.heard})
        return next(v for m, v, labels, _ in samples if m is VOLUME_AT_RISK and "backup" in labels)


@pytest.fixture
def leader():
    world = deployed(**BACKUPS | {"volumes_copies": "1", "backup_schedule": "@yearly"})
    report(world)
    report(world)  # after this one, the first backup is made
    wait(world, 1000)
    own = Leader(world)
    own.hear(world.now)
    return own


def test_a_log_that_keeps_up_costs_one_write_and_the_gauge_follows_it(leader):
    for _ in range(5):
        wait(leader.world, 50)
        leader.hear(leader.world.now - 2 * SECOND)
    assert (leader.writes, leader.gauge) == (1, 2)
    assert KEEPS_UP in leader.lines


@pytest.mark.parametrize("answers", [True, False])
def test_a_log_that_stands_still_is_shown_with_its_end_also_by_the_next_leader(leader, answers):
    end = leader.world.now
    for _ in range(3):
        wait(leader.world, 100)
        leader.hear(end if answers else None)
    assert leader.writes == 2
    for each in (leader, Leader(leader.world)):
        each.hear(0)  # a restarted daemon knows no time
        assert f"only with the commits up to {format_time(end)}" in each.lines
        assert each.gauge == 300
    leader.hear(leader.world.now)
    assert KEEPS_UP in leader.lines


def test_a_gap_counts_at_once(leader):
    end = leader.world.now
    leader.world.hanging.add(OperationKind.BACKUP)
    wait(leader.world, 10)
    leader.hear(end, unreached_backup=order(leader.world).log_place.backup_id)
    assert f"only with the commits up to {format_time(end)}" in leader.lines


def test_of_a_lost_node_only_a_leader_that_has_heard_it_names_a_time(leader):
    end = leader.world.now
    lose_primary(leader.world)
    leader.hear()
    assert f"only with the commits up to {format_time(end)}" in leader.lines


def test_a_new_leader_that_never_hears_the_node_does_not_guess(leader):
    successor = Leader(leader.world)
    successor.hear()
    assert KEEPS_UP in successor.lines
    wait(leader.world, 91)
    successor.hear()
    assert UNKNOWN in successor.lines
    assert successor.gauge >= 1091  # the age of the backup


def test_the_log_behind_a_backup_that_has_failed_its_verification_is_not_promised(leader):
    group = leader.world.group()
    failed = replace(group, failed_id=group.backups[-1].backup_id)
    leader.world.ok(operations.write(failed))
    assert UNKNOWN in leader.lines


def test_nothing_is_written_while_a_manager_would_drop_it(leader):
    wait(leader.world, 100)
    leader.world.store.format = formats.V0_6
    leader.hear()
    assert leader.writes == 1


def test_additions_are_saved_only_if_no_node_would_overlook_them():
    world = protected(**BACKUPS)
    for node in list(world.store.nodes()):
        assert not order(world).log_place.takes_additions
        upgraded = replace(node.description, newest_format=formats.V0_7)
        world.nodes(replace(node, description=upgraded))
    assert order(world).log_place.takes_additions


def test_the_time_of_a_complete_copys_files_does_not_read_like_lag():
    world = protected()
    lines = "\n".join(notes.group_lines(world.store, world.group()))
    assert "and all commits since" in lines


def test_a_backup_is_told_the_image_of_the_task_that_has_run():
    world = protected(**BACKUPS)
    (request,) = world.backup_requests
    assert request.database.reference == world.running()[0].spec.container.image != ""
