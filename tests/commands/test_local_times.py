"""People read times in their own zone, and programs get them as the daemon has sent them."""

import re

import pytest

from tests.commands.service.helpers import create, run, start
from tests.commands.zones import time_zone


@pytest.fixture(autouse=True)
def _new_york():
    with time_zone("America/New_York"):
        yield


#: The first minutes of a simulated cluster.
IN_UTC = r"2030-01-01 00:0\d:\d\d UTC"
IN_NEW_YORK = r"2029-12-31 19:0\d:\d\d EST"
IN_BERLIN = r"2030-01-01 01:0\d:\d\d CET"


def require_times(cluster, line, for_programs):
    assert re.search(IN_NEW_YORK, run(cluster, line).out)
    assert re.search(for_programs, run(cluster, f"{line} --format json").out)


def test_jobs_have_local_times_in_tables_but_not_in_json(cluster):
    schedule = "--schedule '5 1 * * *' --schedule-zone Europe/Berlin"
    create(cluster, f"--mode replicated-job {schedule}", name="dump", image="completes:1")
    cluster.ok("job", "run", "dump")
    require_times(cluster, "job ls", IN_BERLIN)
    require_times(cluster, "job history dump", IN_BERLIN)


def test_backups_have_local_times_in_tables_but_not_in_json(cluster, tmp_path):
    cluster.ok("secret", "create", "backup", "-", stdin="RESTIC_PASSWORD=x")
    start(cluster, f"--mount src=data,dst=/data --backup-to {tmp_path} --backup-secret backup")
    cluster.ok("volume", "backup", "data")
    require_times(cluster, "volume backups data", IN_UTC)


def test_problems_have_local_times_in_text_but_not_in_json(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.ok("node", "update", "--availability", "pause", "n1")
    start(cluster, "--mount src=data,dst=/data --volume-copies 2", image="writes:1")
    cluster.ok("node", "activate", "n1")
    cluster.sleep(30)
    cluster.machines["n2"].power_off()
    cluster.sleep(90)
    require_times(cluster, "status", IN_UTC)
