"""A backup's pause is shown, and becomes a risk well before its limit."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import notes
from swarmlet.runtime.clock import SECOND
from swarmlet.state import commands, volumes

from tests.unit.control.problems.test_risks import enable_backups, risks
from tests.unit.control.volumes.test_default_policy import deploy, service, with_database


def paused_for(seconds, **settings):
    world, _ = with_database(**settings)
    enable_backups(world)
    note_pause(world, seconds)
    return world


def note_pause(world, seconds):
    group = replace(world.store.volumes.get("data"), backup_pause=int(seconds * SECOND))
    world.ok(commands.ReplaceVolumeGroups(expect={group.id: group.version}, groups=(group,)))


def test_the_pause_of_the_last_backup_is_shown_with_its_time_limit():
    world = paused_for(2.34)
    lines = notes.group_lines(world.store, world.store.volumes.get("data"))
    assert "the last backup paused the tasks for 2.3 s of at most 60 s" in list(lines)


@pytest.mark.parametrize(
    ("seconds", "settings", "is_risk"),
    [
        (19, {}, False),
        (20, {}, True),
        (20, {"volumes_max-pause": "5m"}, False),
        (20, {"backup_pause": "false"}, False),
        (20, {"backup_to": "none"}, False),
    ],
)
def test_a_backup_pause_that_reaches_a_third_of_its_limit_is_listed_as_a_risk(
    seconds, settings, is_risk
):
    assert ("long-pause" in risks(paused_for(seconds, **settings))) is is_risk


def test_the_advised_dump_command_ends_the_long_pause_risk_and_keeps_the_volume_policy():
    world = paused_for(30)
    options = "--volume-policy move --backup-command DUMP --no-backup-pause"
    assert risks(world)["long-pause"].advice.endswith(f"service update {options} name-db")
    deploy(world, service("db", volumes_policy="move", backup_command="DUMP", backup_pause="false"))
    note_pause(world, 30)
    assert "long-pause" not in risks(world)
    assert volumes.group_policy(world.store, world.store.volumes.get("data")) == "move"


def test_the_advice_does_not_guess_which_of_two_services_is_the_database():
    world = paused_for(30)
    deploy(world, service("web"))
    note_pause(world, 30)
    assert risks(world)["long-pause"].advice.endswith("--no-backup-pause SERVICE")
