"""PostgreSQL under acknowledged writes, through a random sequence of changes and power cuts.

It loses no row but those after the time that a message states. ``SWARMLET_DATABASE_SEED`` and
``SWARMLET_DATABASE_ROUNDS`` choose another and a longer sequence.
"""

import datetime as dt
import os
import re
from random import Random

import pytest

from tests.e2e import database
from tests.e2e.cluster import eventually

pytestmark = [pytest.mark.release, *database.MARKS]

#: Managers and workers of its playground. The database runs only on workers.
HOSTS = (1, 2)

SEED = int(os.environ.get("SWARMLET_DATABASE_SEED", "1"))
ROUNDS = int(os.environ.get("SWARMLET_DATABASE_ROUNDS", "1"))

#: Microseconds from the time in a row until its commit, at most.
COMMIT_TIME = 2_000_000


class Mishaps:
    """Changes and faults for the database. Each returns the time from which rows may be lost."""

    def __init__(self, db, rng):
        self.db, self.rng, self.cluster = db, rng, db.cluster
        self.backed_up = set()

    def _update(self, *options, wait=True):
        detach = () if wait else ("-d",)
        self.db.cli("service", "update", "--no-resolve-image", *detach, *options, "app_db")

    def _other_host(self):
        return "w2" if self.db.host == "w1" else "w1"

    def _stated_time(self, what):
        lines = self.db.cli("service", "why", "app_db")
        stated = re.search(rf"{what} .*? with the data of (.*?) UTC", lines)[1]
        return dt.datetime.fromisoformat(f"{stated}Z").timestamp() * 1e6 - COMMIT_TIME

    def wait_protected(self):
        def has_no_problem():
            groups = self.cluster.client("m1").get("/swarmlet/volume-protection")
            return not any(group["Problems"] for group in groups if "app_data" in group["Names"])

        seen = lambda: self.db.cli("service", "why", "app_db")  # noqa: E731
        eventually(has_no_problem, "the database is protected", within=database.WITHIN, seen=seen)

    def update(self):
        self._update("--force", f"--update-order={self.rng.choice(('start-first', 'stop-first'))}")

    def roll_back(self):
        self._update("--image=127.0.0.1:9/typo", "--mount-add=src=logs,dst=/logs", wait=False)
        eventually(
            lambda: any(t["Status"]["State"] == "rejected" for t in self.cluster.tasks("app_db")),
            "the update fails",
        )
        self.db.cli("service", "rollback", "-d", "app_db")

    def drain(self):
        host = self.db.host
        self._update(f"--volume-policy={self.rng.choice(('stay', 'move'))}")
        self.db.cli("node", "drain", "--wait", host)
        self._switch_off()
        self.db.cli("node", "activate", host)

    def cut_power(self):
        self._switch_off()
        return self._stated_time("took over")

    def _switch_off(self):
        self.cluster.playground.kill(host := self.db.host)
        self.db.wait_on(self._other_host())
        self.cluster.playground.start(host)
        self.cluster.wait_all_ready()

    def back_up(self):
        rows = self.db.rows()
        self.db.cli("volume", "backup", "app_data")
        self.backed_up = rows

    def restore(self):
        if not self.backed_up:
            self.back_up()
        self.db.cli("volume", "restore", "--yes", "app_data")
        self.db.wait_on(self.db.host)
        assert self.backed_up <= self.db.rows()
        return 0


@pytest.mark.spoils_cluster
@pytest.mark.usefixtures("default_timers")
@pytest.mark.timeout(900 * ROUNDS)
def test_a_database_loses_committed_rows_only_if_the_loss_is_reported(hosts, tmp_path, monkeypatch):
    db, rng = database.deploy(hosts, tmp_path, monkeypatch), Random(SEED)
    settings = ("--volume-copy-every=4s", "--volume-failover-after=1s", "--backup-verify=false")
    db.cli("service", "update", "--constraint-add=node.role==worker", *settings, "app_db")
    mishaps, expected, story = Mishaps(db, rng), set(), []
    steps = ["update", "roll_back", "drain", "cut_power", "back_up", "restore"] * ROUNDS
    for step in rng.sample(steps, len(steps)):
        story.append(step)
        mishaps.wait_protected()
        db.wait_on(db.host)
        with db.writes():
            lost_from = getattr(mishaps, step)()
        db.wait_on(db.host)
        expected |= db.acknowledged()
        rows = db.rows()
        missing = {row for row in expected - rows if lost_from is None or int(row) < lost_from}
        assert not missing, f"seed {SEED}: {story}"
        expected = rows
    mishaps.wait_protected()
