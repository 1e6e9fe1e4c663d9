"""A PostgreSQL with the label ``volumes.database``: its copy, its log, and the way out."""

import datetime as dt
import json
import os
import re
import subprocess
import time
from pathlib import Path

import pytest

from tests.e2e import database, postgres
from tests.e2e.cluster import eventually
from tests.needs import needs

pytestmark = [*database.MARKS, *needs("jq")]

#: The only manager has neither the database nor its copy, so the copy may take over.
HOSTS = (1, 2)

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "postgres.md"
PASSWORD = "open sesame"
DATA = "/var/lib/postgresql/data"


class Postgres(database.Database):
    """The service ``app_db``. Its task is in ``host`` and ``container`` after each wait."""

    def __init__(self, cluster, folder):
        super().__init__(cluster, folder)
        self.backups = folder / "backups"

    def create(self, *options):
        self.cli(
            *("service", "create", "-d", "--no-resolve-image", "--name=app_db"),
            *(f"--mount=src=app_data,dst={DATA}", "--stop-signal=SIGINT"),
            *("--constraint=node.role==worker", "--volume-database=postgres", *options),
            *("--health-cmd=pg_isready -h 127.0.0.1", "--health-interval=1s"),
            *("--health-start-period=5m", postgres.IMAGE),
        )
        self.wait_running()
        self.sql("create table t (id bigserial primary key)")

    def wait_running(self):
        def host_of_task():
            names = {node["ID"]: name for name, node in self.cluster.nodes().items()}
            hosts = [names[task["NodeID"]] for task in self.cluster.running("app_db")]
            return len(hosts) == 1 and hosts[0]

        self.wait_on(eventually(host_of_task, "one task runs", within=database.WITHIN))

    @property
    def other_host(self):
        return "w2" if self.host == "w1" else "w1"

    def sql(self, *statements):
        return self.run("psql", "-qAt", *(f"--command={text}" for text in statements)).strip()

    def why(self):
        return self.cli("service", "why", "app_db")

    def wait_says(self, text):
        eventually(lambda: text in self.why(), text, within=database.WITHIN, seen=self.why)

    def wait_protected(self):
        self.wait_says(f"commits wait for the copy on node {self.other_host}")

    def volumes(self):
        return self.cli("volume", "ls", "-q").split()

    def wait_no_trial_volume(self):
        eventually(
            lambda: not any(name.startswith("swarmlet-verify-") for name in self.volumes()),
            "each trial has removed its volume",
            within=database.WITHIN,
            seen=self.volumes,
        )

    def engine_folder(self, host):
        return Path(self.cluster.engine(host, "info", "-f", "{{.DockerRootDir}}").stdout.strip())

    def moment(self):
        """A time after all commits so far, and before all later ones."""
        time.sleep(0.01)
        now = dt.datetime.now(dt.UTC)
        time.sleep(0.01)
        return f"{now:%Y-%m-%d %H:%M:%S.%f} UTC"

    def ask_plain_container(self, host, source, *statements, options=(), mounts=()):
        """Start the image without swarmlet on a volume or a folder, and return an answer."""
        ident = self.cluster.engine(
            *(host, "run", "-d", "--network=none", f"--volume={source}:{DATA}", *mounts),
            *(postgres.IMAGE, "postgres", *options),
        ).stdout.strip()

        def ask(*texts):
            psql = ("sh", "-c", 'timeout 60 psql -qAt "$@"', "sh")
            words = (*psql, *(f"--command={text}" for text in texts))
            return self.cluster.engine(host, "exec", ident, *words, check=False)

        try:
            eventually(
                lambda: ask("select pg_is_in_recovery()").stdout.strip() == "f",
                "the plain container takes writes",
                seen=lambda: self.cluster.engine(host, "logs", ident).stderr,
            )
            answer = ask("create table written ()", "drop table written", *statements)
            assert answer.returncode == 0, answer
            return answer.stdout.strip()
        finally:
            self.cluster.engine(host, "rm", "-f", ident)


@pytest.fixture(scope="module")
def with_image(hosts, tmp_path_factory):
    postgres.import_image(hosts, tmp_path_factory.mktemp("image"))
    hosts.docker("m1", "secret", "create", "backup", "-", stdin=f"RESTIC_PASSWORD={PASSWORD}\n")
    return hosts


@pytest.fixture
def db(request, with_image, tmp_path):
    yield (own := Postgres(with_image, tmp_path))
    if not request.node.get_closest_marker("spoils_cluster"):
        with_image.swarmlet("m1", "service", "rm", "app_db", check=False)
        with_image.wait_no_containers("app_db")
        remove = ("volume", "rm", "--yes", "--force", "app_data")
        eventually(lambda: not with_image.swarmlet("m1", *remove, check=False).returncode, "rm")
        assert "app_data" not in own.volumes()
        own.wait_no_trial_volume()  # the removal does not wait for a cancelled trial's cleanup


def with_backups(db):
    db.create(f"--backup-to={db.backups}", "--backup-secret=backup")
    db.wait_says("backed up as")
    eventually(lambda: spans(db), "the log is saved", within=database.WITHIN, seen=db.why)
    db.wait_says("its log is being saved")


def spans(db):
    return db.cluster.client("m1", timeout=180).get("/swarmlet/volumes/app_data/backups")["Spans"]


def ids(db):
    return db.sql("select string_agg(id::text, ' ' order by id) from t")


# --- with a copy ----------------------------------------------------------------------------------


@pytest.mark.usefixtures("default_timers")
def test_a_power_cut_loses_no_commit_and_the_old_machine_returns_as_the_copy(db):
    db.create("--volume-copies=2", "--volume-copy-every=5s")
    # As pgBackRest leaves it behind. A running server ignores it.
    db.sql("alter system set recovery_target_time = '2020-01-01 00:00:00+00'")
    for _ in range(2):  # the second time, onto the machine that has returned
        db.wait_protected()
        db.wait_says(f"a trial replay onto the copy on node {db.other_host} has passed")
        lost = db.host
        with db.writes():
            eventually(lambda: len(db.acknowledged()) > 150, "copies are made beside the writes")
            db.cluster.playground.kill(lost)
            db.wait_on(db.other_host)
        assert db.acknowledged() <= db.rows()
        assert f"took over from {lost} with all commits" in db.why()
        db.cluster.playground.start(lost)
        db.cluster.wait_all_ready()
    db.wait_protected()
    assert "writes-lost" not in db.cluster.swarmlet("m1", "status", "--json", check=False).stdout
    for host in ("w1", "w2"):
        ledger = db.engine_folder(host).with_name("swarmlet") / "volumes.json"
        assert not json.loads(ledger.read_text())["pauses"]


@pytest.mark.usefixtures("default_timers")
def test_a_database_that_is_cut_off_acknowledges_nothing_that_the_copy_lacks(db):
    db.create("--volume-copies=2")
    db.wait_protected()
    cut = db.host
    with db.writes():
        db.cluster.playground.cut(cut)
        db.wait_on(db.other_host)
        db.sql("create table after_the_failover ()")
        db.cluster.playground.heal(cut)
        db.wait_protected()  # so the old task has ended, and can acknowledge no more
    assert db.acknowledged() <= db.rows()
    (aside,) = db.cli("volume", "ls", "-q", "-f", "name=aside", "-f", f"node={cut}").split()[-1:]
    assert db.ask_plain_container(cut, aside, "select 'commits'") == "commits"


@pytest.mark.usefixtures("default_timers")
def test_commits_go_on_without_a_lost_copy_which_then_does_not_take_over(db):
    db.create("--volume-copies=2")
    db.wait_protected()
    db.cluster.playground.cut(db.other_host)
    db.sql("insert into t values (1)")
    db.wait_says("the database is unprotected")
    db.cluster.playground.kill(db.host)
    db.cluster.playground.heal(db.other_host)
    db.wait_says("would not take over: it is not known to have all commits")
    db.cluster.playground.start(db.host)
    db.cluster.wait_all_ready()
    db.wait_protected()
    db.wait_running()
    assert ids(db) == "1"


@pytest.mark.spoils_cluster
@pytest.mark.usefixtures("default_timers")
def test_a_copy_whose_log_lacks_a_file_does_not_take_over(db):
    db.create("--volume-copies=2")
    db.wait_protected()
    for number in range(1, 5):
        db.sql(f"insert into t values ({number})", "select pg_switch_wal()")
    db.sql("insert into t values (5)")
    db.cluster.playground.kill(db.host)
    log = db.engine_folder(db.other_host) / "swarmlet-snapshots/.logs/app_data/log"
    sorted(log.iterdir())[-3].unlink()
    db.wait_says("the copy lacks commits: the database's log has a gap")
    assert not [task for task in db.cluster.running("app_db") if task["ID"] != db.task_id]


def test_commits_stop_waiting_for_a_copy_once_the_label_or_the_service_is_removed(db):
    db.create("--volume-copies=2")
    db.wait_protected()
    container = db.container
    db.sql("alter system reset all", "select pg_reload_conf()")
    waits = "select current_setting('synchronous_standby_names') <> ''"
    eventually(lambda: db.sql(waits) == "t", "commits wait again", within=database.WITHIN)
    assert db.sql("show wal_keep_size") == "1008MB"
    db.sql("alter system set wal_keep_size = 2048", "select pg_reload_conf()")
    db.cluster.bounce_daemon(db.host)  # it reads the settings at once
    db.sql("insert into t values (0)", "delete from t")
    eventually(lambda: db.sql("show wal_keep_size") == "2GB", "the user's larger value counts")
    db.sql("alter system reset wal_keep_size", "select pg_reload_conf()")
    update = ("service", "update", "-d", "--no-resolve-image")
    db.cli(*update, "--label-rm=swarmlet.volumes.database", "app_db")
    own = "select count(*) from pg_settings where sourcefile like '%auto.conf'"
    eventually(lambda: db.sql(own) == "0", "the settings are gone")
    db.sql("insert into t values (1)")

    db.cli(*update, "--volume-database=postgres", "app_db")
    db.wait_protected()
    db.wait_running()
    assert db.container == container
    db.cli("service", "rm", "app_db")
    db.cluster.wait_no_containers("app_db")
    settings = db.engine_folder(db.host) / "volumes/app_data/_data/postgresql.auto.conf"
    eventually(lambda: "swarmlet" not in settings.read_text(), "no commit waits")
    assert db.ask_plain_container(db.host, "app_data", "select id from t") == "1"


@pytest.mark.release
def test_a_setting_with_which_only_the_running_server_works_fails_the_trial(db, tmp_path):
    settings = tmp_path / "settings"
    settings.mkdir(mode=0o755)
    (settings / "extra.conf").write_text("work_mem = 5MB\n")
    (sockets := tmp_path / "sockets").mkdir()
    sockets.chmod(0o777)
    mounts = (f"src={settings},dst=/settings/", f"src={sockets},dst=/var/run/postgresql")
    db.create("--volume-copies=2", *(f"--mount=type=bind,{mount}" for mount in mounts))
    db.wait_says("has passed")
    # The first try lacks that folder.
    db.run("sh", "-c", "echo \"include '/settings/extra.conf'\" >> $PGDATA/postgresql.conf")
    first = re.search(r"has passed \(.*?\)", db.why())[0]
    eventually(lambda: first not in db.why(), "a new trial", within=database.WITHIN)
    db.wait_says("has passed")
    assert "did not show" not in db.why()
    db.sql("alter system set ssl = on", "select pg_reload_conf()")
    db.wait_says("does not work on the replayed data: FATAL: could not load server certificate")
    db.sql("alter system reset ssl", "select pg_reload_conf()")
    db.wait_says("has passed")
    db.sql('create database "odd ""name"""')
    fake = "insert into pg_extension select 90000, 'by_hand', 10, 11, false, '1'"
    db.run("psql", '--dbname=odd "name"', f"--command={fake}")
    db.sql("alter system set work_mem = '6MB'", "select pg_reload_conf()")  # so that a trial is due
    db.wait_says('its image lacks the extension by_hand of database odd "name"')
    assert "swarmlet-verify" not in db.cluster.engine(db.other_host, "volume", "ls").stdout


@pytest.mark.release
def test_mistakes_in_the_settings_are_named_and_all_heals_once_they_are_mended(db):
    def status():
        return db.cluster.swarmlet("m1", "status", check=False).stdout

    db.create("--volume-copies=2")
    db.wait_protected()
    db.run("sh", "-c", 'echo "work_men = 1" >> "$PGDATA/postgresql.conf"')
    db.wait_says("unrecognized configuration parameter")
    db.cluster.bounce_daemon(db.other_host)
    db.wait_says("the database is unprotected")
    db.sql("insert into t values (1)")
    db.cluster.playground.stop_daemon(db.other_host)
    eventually(lambda: "app_data hang" in status(), "outage", within=database.WITHIN, seen=status)
    db.run("sh", "-c", 'sed -i /work_men/d "$PGDATA/postgresql.conf"')
    db.sql("insert into t values (2)")
    db.cluster.playground.start_daemon(db.other_host)
    db.wait_protected()

    db.sql("alter role all set synchronous_commit = local")
    db.wait_says("synchronous_commit is local for all roles")
    db.sql("alter role all reset all")
    db.wait_protected()
    own = "select count(*) from pg_stat_activity where application_name = 'swarmlet'"
    eventually(lambda: db.sql(own) == "1", "the earlier sessions of swarmlet have ended")


@pytest.mark.release
def test_the_copy_and_the_backups_begin_anew_after_a_task_has_replaced_the_data(db):
    """As an upgrade by a dump does. The files of the new log have the names of the old ones."""
    db.create("--volume-copies=2", f"--backup-to={db.backups}", "--backup-secret=backup")
    db.wait_protected()
    eventually(lambda: spans(db), "the log is saved", within=database.WITHIN, seen=db.why)
    replace_once = (
        "cd $PGDATA; cp postgresql.auto.conf /tmp/; rm -r *; sleep 3;"
        " initdb -A trust -N -k --wal-segsize=1 && cp /tmp/postgresql.auto.conf . && exec sh /start"
    )
    old_task = db.task_id
    update = ("service", "update", "-d", "--no-resolve-image", "--restart-condition=none")
    db.cli(*update, f"--args=sh -c '{replace_once}'", "app_db")
    eventually(lambda: db.wait_running() or db.task_id != old_task, "the new task runs")
    db.sql("create table t as select 2 as id")
    eventually(lambda: len(spans(db)) == 2, "the new history is saved", within=database.WITHIN)
    db.wait_protected()
    db.cli(*update, "--args=sh /start", "--replicas=0", "app_db")
    db.cluster.wait_no_containers("app_db")
    db.cli("volume", "restore", "--yes", "--as=app_old", "app_data")
    assert db.ask_plain_container(db.host, "app_old", "select id from t") == "2"
    db.cli("volume", "rm", "--yes", "app_old")
    assert db.ask_plain_container(db.host, "app_data", "select id from t") == "2"


# --- with backups ---------------------------------------------------------------------------------


def test_a_database_is_restored_to_any_second_even_one_before_an_earlier_restore(db):
    with_backups(db)
    db.wait_says("a trial replay onto a backup has passed")
    db.sql("create database shop", "insert into t values (1)")
    first = db.moment()
    db.sql("insert into t values (2)", "select pg_switch_wal()")
    second = db.moment()
    db.sql("drop database shop")  # it deletes files before it commits
    db.sql("delete from t")

    db.cli("volume", "restore", f"--at={second}", "--as=app_old", "app_data")
    query = "select count(*) from t"
    assert db.ask_plain_container(db.host, "app_old", "\\c shop", "\\c postgres", query) == "2"
    db.cli("volume", "rm", "--yes", "app_old")

    db.cli("volume", "restore", "--yes", f"--at={first}", "app_data")
    db.wait_running()
    assert ids(db) == "1"
    eventually(lambda: len(spans(db)) == 2, "the new history is saved", within=database.WITHIN)
    db.sql("insert into t values (3)")
    assert "its log was replayed" in db.cli("volume", "verify", "app_data")
    db.cli("volume", "restore", "--yes", "app_data")
    db.wait_running()
    assert ids(db) == "1 3"

    said = db.cluster.swarmlet("m1", "volume", "restore", "--yes", f"--at={second}", "app_data")
    assert "no longer in the repository" not in said.stdout + said.stderr
    db.wait_running()
    assert ids(db) == "1 2"
    early = ("volume", "restore", "--yes", "--at=1h", "app_data")
    assert "the saved log does not reach" in db.cluster.swarmlet("m1", *early, check=False).stderr


@pytest.mark.release
def test_the_list_of_backups_warns_while_the_service_does_not_start_on_the_latest(db):
    with_backups(db)
    db.sql("alter system set ssl = on", "select pg_reload_conf()")
    db.wait_says("a trial replay onto a backup has passed")  # that backup lacks the setting
    db.cli("volume", "backup", "app_data")
    db.wait_says("a restore would not work")
    assert "server.crt" in db.cluster.swarmlet("m1", "volume", "backups", "app_data").stderr
    db.wait_says("to try a new backup")  # the one that the cluster makes by itself has not helped
    db.sql("alter system reset ssl", "select pg_reload_conf()")
    db.cli("volume", "backup", "app_data")
    db.wait_says("a trial replay onto a backup has passed")


@pytest.mark.release
def test_a_database_keeps_its_last_log_until_that_is_saved(db):
    with_backups(db)
    db.wait_says("a trial replay onto a backup has passed")
    for number in (1, 2, 3):
        db.sql(f"insert into t values ({number})", "select pg_switch_wal()")
    label = "--label-rm=swarmlet.volumes.database"
    db.cli("service", "update", "-d", "--no-resolve-image", label, "app_db")
    is_released = "select current_setting('wal_keep_size') = '0'"
    # As at a stop, each checkpoint deletes the log that the server is not told to keep.
    eventually(lambda: db.sql("checkpoint", is_released) == "t", "release", within=database.WITHIN)
    db.cli("volume", "restore", "--as=last_log", f"--node={db.host}", "app_data")
    assert db.ask_plain_container(db.host, "last_log", "select count(*) from t") == "3"


def test_the_last_commits_of_a_removed_service_are_saved_before_its_volume_is_removed(db):
    with_backups(db)
    db.sql("insert into t values (1)")
    db.cli("service", "rm", "app_db")
    remove = ("volume", "rm", "--yes", "app_data")
    eventually(lambda: not db.cluster.swarmlet("m1", *remove, check=False).returncode, "rm")
    # No service names an image any more, so the backup's own is used.
    place = (f"--from={db.backups}", "--secret=backup", f"--node={db.host}")
    db.cli("volume", "restore", "--yes", *place, "app_data")
    assert db.ask_plain_container(db.host, "app_data", "select id from t") == "1"


@pytest.mark.release
def test_the_line_and_the_gauge_follow_the_saved_log_while_its_store_comes_and_goes(db):
    def seconds_at_risk():
        metrics = b"".join(db.cluster.client("m1").stream("/swarmlet/metrics")).decode()
        pattern = r'^swarmlet_volume_at_risk_seconds\{.*"backup".*\} (.*)'
        return float(re.search(pattern, metrics, re.MULTILINE)[1])

    with_backups(db)
    away = (db.backups / "log").rename(db.backups / "away")
    (db.backups / "log").touch()
    db.sql("insert into t values (1)")
    stopped = "can be restored only with the commits up to"
    eventually(lambda: stopped in db.why(), stopped, within=300, seen=db.why)
    assert stopped in db.cli("volume", "inspect", "app_data")
    assert seconds_at_risk() > 60
    (db.backups / "log").unlink()
    away.rename(db.backups / "log")
    db.wait_says("its log is being saved")
    assert seconds_at_risk() < 90


def test_the_manuals_point_in_time_restore_works_with_plain_restic_and_postgres(db, tmp_path):
    with_backups(db)
    db.sql("insert into t values (1)", "select pg_switch_wal()", "create table begins_a_segment ()")
    spans(db)  # it has the last commits saved, so the next ones become additions
    db.sql("insert into t values (2)")
    moment = db.moment()
    spans(db)
    db.sql("delete from t")
    spans(db)

    variables = os.environ | {"RESTIC_REPOSITORY": str(db.backups), "RESTIC_PASSWORD": PASSWORD}
    variables["RESTIC_CACHE_DIR"] = str(tmp_path / "cache")
    listing = ("restic", "snapshots", "--json", "--tag=volume:app_data")
    (backup,) = json.loads(subprocess.check_output(listing, env=variables))
    tags = dict(tag.partition(":")[::2] for tag in backup["tags"])
    assert (tags["major"], tags["image"]) == (postgres.HOME.name, postgres.IMAGE)
    variables |= {"BACKUP": backup["id"], "SERIES": tags["series"], "SEGMENT": tags["segment"]}
    script = re.search(r"```sh\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]
    subprocess.run(("sh", "-ec", script), env=variables, cwd=tmp_path, check=True)
    settings = (
        "restore_command=cp /wal/%f %p",
        "hot_standby=off",
        "recovery_target_action=promote",
    )
    answer = db.ask_plain_container(
        "w1",
        tmp_path / "restored/app_data/_data",
        "select count(*) from t",
        options=[f"--{setting}" for setting in (*settings, f"recovery_target_time={moment}")],
        mounts=[f"--volume={tmp_path}/restored/wal:/wal"],
    )
    assert answer == "2"


def test_a_tar_file_of_a_running_database_starts_without_its_log(db, tmp_path):
    db.create("--volume-copies=2")
    db.wait_protected()
    with db.writes():
        before = db.acknowledged()
        db.cli("volume", "backup", f"--to={tmp_path}/db.tar", "app_data")
    subprocess.run(("tar", "-xf", "db.tar"), cwd=tmp_path, check=True)
    rows = db.ask_plain_container("w1", tmp_path / "app_data/_data", "select id from t")
    assert before <= set(rows.split())
