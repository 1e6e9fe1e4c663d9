"""A database gets an image with another major version: Debian's PostgreSQL and a newer one."""

import os
import re
import subprocess
from functools import partial
from pathlib import Path

import pytest
from scripts.practice_hosts import images
from swarmlet.agent.core.major_versions import versions_in

from tests.e2e import database, postgres
from tests.e2e.cluster import Cluster, diagnosed, eventually
from tests.e2e.volumes import test_postgres

#: ``.ci/run --release`` installs it.
NEWER = Path("/opt/swarmlet-ci-postgres")

pytestmark = [
    *database.MARKS,
    pytest.mark.skipif(not NEWER.exists(), reason=f"needs a newer PostgreSQL in {NEWER}"),
    pytest.mark.release,
    pytest.mark.timeout(900),
]

HOSTS = (1, 0)

OLD_VERSION = postgres.HOME.name
USER = images.POSTGRES_USER
INITDB = "initdb -A trust -N -k --wal-segsize=1 -U postgres"

#: Like the official image, it starts as root and gives the folder to its user.
ENTRY = f"""
set -e
if [ "$(id -u)" = 0 ]; then
  mkdir -p "$PGDATA"
  chown -R postgres "$PGDATA"
  exec su postgres -c "PATH=$PATH; sh /entry $*"
fi
[ ! -e /upgrade ] || sh /upgrade
[ -z "$ONE_SHOT" ] || exit 0
[ -f "$PGDATA/PG_VERSION" ] || {INITDB}
exec "$@" -c jit=off -c shared_buffers=8MB
"""

#: Its options for initdb suit the real data, so pg_upgrade fails on any other database.
UPGRADE = f"""
set -e
cd "$PGDATA"
[ "$(cat PG_VERSION)" = {OLD_VERSION} ] || exit 0
mkdir -m 700 old
for name in *; do [ "$name" = old ] || mv "$name" old/; done
{INITDB} new
pg_upgrade --link --no-sync -s /tmp -b {postgres.HOME}/bin -d "$PGDATA/old" -D "$PGDATA/new"
mv new/* .
rm -rf old new
"""

STACK = """
name: app
services:
  db:
    image: {image}
    pull_policy: never
    stop_signal: SIGINT
    environment: {environment}
    volumes: ["{volume}:{data}"]
    healthcheck: {{test: pg_isready -h 127.0.0.1, interval: 1s, start_period: 5m}}
    deploy: {{x-swarmlet: {{volumes: {{database: postgres}}}}}}
volumes: {{{volume}: }}
"""


def write_root(path, homes, **scripts):
    """Write a root file system with the servers in ``homes``, and scripts at its top."""
    names = ("postgres", "initdb", "psql", "pg_isready", "pg_ctl", "pg_controldata", "pg_upgrade")
    names += ("pg_dump", "pg_dumpall", "pg_restore", "pg_resetwal", "vacuumdb", "pg_waldump")
    programs = [home / "bin" / name for home in homes for name in names]
    modules = [home / f"lib/{name}.so" for home in homes for name in ("plpgsql", "dict_snowball")]
    shared = [Path(f"/usr/share/postgresql/{OLD_VERSION}"), Path("/usr/share/zoneinfo/UTC")]
    shared += [NEWER / "share"] if NEWER in homes else []
    libraries = (Path(os.path.normpath(file)) for file in images.libraries(programs))
    files = {file: file for file in (*programs, *modules, *shared, *libraries)}
    unused = re.compile(r"/share/(.*/)?(man|doc|locale|terminfo|info)\b|/extension/(?!plpgsql)")
    users = f"root:x:0:0::/:/bin/sh\npostgres:x:{USER}:{USER}::/tmp:/bin/sh\n"
    texts = {"etc/passwd": users, "etc/group": f"postgres:x:{USER}:\n", **scripts}
    owners = dict.fromkeys(("var/run/postgresql", "tmp"), USER)
    path.write_bytes(images.root_archive(files, unused, texts, owners))


def load_image(cluster, host, root, name, home, data=postgres.DATA, *more):
    changes = (f"ENV TZ=UTC PGDATA={data} PATH={home}/bin:/bin", 'CMD ["postgres"]')
    changes += ('ENTRYPOINT ["sh", "/entry"]', *more)
    cluster.engine(host, "import", *(f"--change={each}" for each in changes), str(root), name)


@pytest.fixture(scope="module")
def new_version(hosts, tmp_path_factory):
    """Give the node the images, and return the major version of the newer ones."""
    [version] = versions_in(subprocess.check_output([NEWER / "bin/postgres", "-V"], text=True))
    if int(version) <= int(OLD_VERSION):
        pytest.skip(f"needs a newer PostgreSQL than {OLD_VERSION} in {NEWER}")
    root = tmp_path_factory.mktemp("image") / "root.tar"
    load = partial(load_image, hosts, "m1", root)
    # The names say nothing true.
    write_root(root, [postgres.HOME], entry=ENTRY)
    load("db:old", postgres.HOME)
    write_root(root, [postgres.HOME], entry=ENTRY, patch="a minor update")
    load("db:99", postgres.HOME)
    write_root(root, [NEWER], entry=ENTRY)
    load("pgautoupgrade:plain", NEWER)
    load("db:other-path", NEWER, f"/var/lib/postgresql/{version}/docker")
    load(
        "db:own-volume",
        NEWER,
        f"/var/lib/postgresql/{version}/docker",
        "VOLUME /var/lib/postgresql",
    )
    write_root(root, [NEWER, postgres.HOME], entry=ENTRY, upgrade=UPGRADE)
    load(f"postgres:{OLD_VERSION}", NEWER)
    root.unlink()
    return version


PLAIN = "pgautoupgrade:plain"
UPGRADING = f"postgres:{OLD_VERSION}"


class App(database.Database):
    def __init__(self, cluster, folder):
        super().__init__(cluster, folder)
        self._file = folder / "compose.yml"

    def file(self, image, *, volume="data", **environment):
        text = STACK.format(image=image, volume=volume, data=postgres.DATA, environment=environment)
        self._file.write_text(text)
        return str(self._file)

    def up(self, image, **settings):
        self.cli("compose", "-f", self.file(image, **settings), "up", "-d", "--wait")
        self.wait_on("m1")

    def sql(self, statement):
        return self.run("psql", "-qAt", "-Upostgres", "-h127.0.0.1", "-c", statement).strip()

    @property
    def version(self):
        return self.sql("select current_setting('server_version_num')::int / 10000")

    def refusal(self, *words, client=None):
        """Run a command that must fail and leave the server alone; return the task's error."""
        started = self.sql("select pg_postmaster_start_time()")
        known = {task["ID"] for task in self.cluster.tasks("app_db")}
        done = (client or self.cluster.swarmlet)("m1", *words, check=False)
        assert done.returncode, done
        assert self.sql("select pg_postmaster_start_time()") == started
        new = (task for task in self.cluster.tasks("app_db") if task["ID"] not in known)
        [error] = {task["Status"]["Err"] for task in new if task["Status"]["State"] == "rejected"}
        if client is None:
            assert "does not open the data" in " ".join((done.stdout + done.stderr).split())
        return error


@pytest.fixture
def app(hosts, new_version, tmp_path):
    own = App(hosts, tmp_path)
    own.up("db:old")
    own.sql("create table t as select 42 as n")
    yield own
    assert "version-trial" not in hosts.engine("m1", "ps", "-a").stdout
    own.cli("stack", "rm", "--volumes", "--yes", "app")
    volumes = hosts.engine("m1", "volume", "ls", "-q").stdout.split()
    assert [name for name in volumes if not name.startswith("app_")] == [], "a sample is left"


def test_no_command_stops_a_server_for_a_version_that_cannot_open_its_data(app, new_version):
    error = app.refusal("compose", "-f", app.file(PLAIN), "up", "-d")
    assert f"has PostgreSQL {new_version}, and does not open the data" in error
    assert "database files are incompatible with server" in error
    assert "incompatible" in app.refusal("compose", "-f", app.file(PLAIN), "up", "-d")
    app.up("db:99")

    deploy = ("stack", "deploy", "--resolve-image=never", "-c", app.file(PLAIN), "app")
    assert "incompatible" in app.refusal(*deploy)
    app.up("db:old")

    update = ("service", "update", "--no-resolve-image", "app_db")
    error = app.refusal(*update, "--image=db:other-path", client=app.cluster.docker)
    assert "it has started an empty database in another folder" in error
    app.cluster.engine("m1", "tag", "db:old", "db:latest")
    app.up("db:latest")

    app.cluster.engine("m1", "tag", PLAIN, "db:latest")
    assert "incompatible" in app.refusal(*update, "--force")
    assert (app.version, app.sql("select n from t")) == (OLD_VERSION, "42")


@pytest.mark.parametrize("way", ["copy", "log"])
def test_an_upgrade_in_place_is_undone_with_the_data(app, new_version, tmp_path, way):
    settings = "return-point: true"
    if way == "log":
        settings = f"return-point: false, backup: {{to: {tmp_path / 'backups'}, secret: undone}}"
        app.cluster.docker("m1", "secret", "create", "undone", "-", stdin="RESTIC_PASSWORD=a\n")

    def compose(image, *words):
        file = Path(app.file(image))
        file.write_text(file.read_text().replace("{volumes:", f"{{{settings}, volumes:"))
        app.cli("compose", "-f", str(file), *words)
        app.wait_on("m1")

    def is_log_saved():
        return "being saved" in app.cli("volume", "inspect", "app_data")

    compose("db:old", "up", "--wait")
    if way == "log":
        eventually(is_log_saved, "the log is saved", within=database.WITHIN)
    app.sql("update t set n = 43")
    compose(UPGRADING, "up", "--wait")
    assert app.version == new_version
    app.sql("delete from t")
    compose(UPGRADING, "rollback", "--with-data", "--yes")
    assert (app.version, app.sql("select n from t")) == (OLD_VERSION, "43")


def test_a_volume_that_compose_adds_for_the_new_image_does_not_count_as_a_move_of_the_data(app):
    error = app.refusal("compose", "-f", app.file("db:own-volume"), "up", "-d")
    assert "it has started an empty database in another folder" in error


def test_an_image_upgrades_in_place_and_no_rollback_stops_the_new_server(app, new_version):
    app.up(UPGRADING)
    assert (app.version, app.sql("select n from t")) == (new_version, "42")
    error = app.refusal("service", "rollback", "app_db")
    assert f"has PostgreSQL {OLD_VERSION}, and does not open the data" in error
    app.up(PLAIN)
    assert app.sql("select n from t") == "42"


def test_an_upgrade_by_dump_may_use_a_new_volume_or_a_new_folder_and_go_back(app, new_version):
    for settings in ({"volume": "data2"}, {"PGDATA": f"{postgres.DATA}/new"}):
        app.up(PLAIN, **settings)
        assert app.version == new_version
        app.up("db:old")
        assert app.sql("select n from t") == "42"


def test_a_container_may_only_upgrade_and_end(app, new_version):
    words = ("--no-resolve-image", "--restart-condition=none", "--env-add=ONE_SHOT=yes")
    app.cli("service", "update", "-d", *words, f"--image={UPGRADING}", "app_db")

    def has_ended():
        return "complete" in [task["Status"]["State"] for task in app.cluster.tasks("app_db")]

    eventually(has_ended, "the upgrade has ended", within=database.WITHIN)
    app.up(PLAIN)
    assert (app.version, app.sql("select n from t")) == (new_version, "42")


def test_a_second_before_an_upgrade_is_restored_with_the_image_of_that_time(app, tmp_path):
    app.cluster.docker("m1", "secret", "create", "earlier", "-", stdin="RESTIC_PASSWORD=one\n")
    update = ("service", "update", "--no-resolve-image", "app_db")
    app.cli(*update, f"--backup-to={tmp_path}/backups", "--backup-secret=earlier")
    app.cli("volume", "backup", "app_data")
    app.sql("insert into t values (43)")
    restore = ("volume", "restore", "--yes", f"--at={app.sql('select clock_timestamp()')}")
    app.sql("insert into t values (44)")
    app.cli("volume", "backups", "app_data")
    for image in (UPGRADING, PLAIN):
        app.cli(*update, f"--image={image}")
    app.wait_on("m1")

    refusal = app.cluster.swarmlet("m1", *restore, "app_data", check=False).stderr
    assert "first deploy the service with db:old" in " ".join(refusal.split())
    assert app.sql("select max(n) from t") == "44"

    def newest_row(volume):
        query = "echo 'select max(n) from t' | postgres --single -c jit=off postgres"
        options = ("--rm", f"--user={USER}", f"--volume={volume}:{postgres.DATA}")
        words = ("run", *options, "--entrypoint=sh", "db:99", "-c", query)
        return re.search(r'max = "(\d+)"', app.cluster.engine("m1", *words).stdout)[1]

    app.cli(*restore, "--as=app_data_old", "app_data")
    assert newest_row("app_data_old") == "43"

    # The way for a backup whose image is gone, or unknown.
    mount = f"--mount=src=app_data_into,dst={postgres.DATA}"
    create = ("service", "create", "-d", "--no-resolve-image", "--name=old", "--replicas=0")
    app.cli(*create, mount, "--volume-database=postgres", "db:99")
    app.cli(*restore, "--into=app_data_into", "app_data")
    assert newest_row("app_data_into") == "43"
    app.cli("service", "rm", "old")

    app.cli(*update, "--image=db:old", "--replicas=0")
    app.cli(*restore, "app_data")
    app.cli(*update, "--replicas=1")
    app.wait_on("m1")
    assert (app.version, app.sql("select max(n) from t")) == (OLD_VERSION, "43")


def test_a_copy_takes_over_with_the_old_image_after_a_refused_update(make_playground, tmp_path):
    with diagnosed(playground := make_playground(managers=1, workers=2)):
        cluster = Cluster(playground)
        cluster.use_patient_timers()
        postgres.import_image(cluster, tmp_path)
        write_root(root := tmp_path / "root.tar", [NEWER], entry=ENTRY)
        for host in ("w1", "w2"):
            load_image(cluster, host, root, PLAIN, NEWER)
        db = test_postgres.Postgres(cluster, tmp_path)
        db.create("--volume-copies=2")
        db.wait_protected()
        db.cli("service", "update", "-d", "--no-resolve-image", f"--image={PLAIN}", "app_db")
        db.wait_says("does not open the data")
        db.sql("insert into t values (1)")
        cluster.use_default_timers()
        playground.kill(db.host)
        db.wait_on(db.other_host)
        assert test_postgres.ids(db) == "1"


def test_a_rehearsal_tries_a_major_upgrade_on_the_real_tables(app):
    def rehearse(image):
        words = ("compose", "-f", app.file(image), "up", "--rehearse")
        return app.cluster.swarmlet("m1", *words, check=False)

    started = app.sql("select pg_postmaster_start_time()")
    refused = rehearse(PLAIN)
    assert (refused.returncode, "incompatible" in refused.stderr) == (9, True), refused.stderr
    upgraded = rehearse(UPGRADING)
    assert upgraded.returncode == 0, upgraded.stderr
    assert (app.version, app.sql("select pg_postmaster_start_time()")) == (OLD_VERSION, started)
