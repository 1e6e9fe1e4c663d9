"""MariaDB is backed up without a pause, and the steps that a restore prints load its dump."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from scripts.practice_hosts import images
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import Cluster, eventually
from tests.e2e.laptop import PATIENT
from tests.releases import RELEASES, unpacked

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(
        not (shutil.which("mariadbd") and shutil.which("restic")), reason="needs MariaDB and restic"
    ),
]

#: Managers and workers of its playground.
HOSTS = (1, 0)

PROGRAMS = ("mariadbd", "mariadb", "mariadb-dump")

#: Like the official image, it has the database ``shop``, and root needs a password.
START = """\
set -e
server="mariadbd --no-defaults --user=root --datadir=/var/lib/mysql --skip-networking
  --innodb-log-file-size=8M --innodb-buffer-pool-size=16M"
if [ ! -d /var/lib/mysql/mysql ]; then
  mkdir /var/lib/mysql/mysql
  { echo "use mysql;"; cat /tables.sql /users.sql
    echo "create database shop;"
    echo "flush privileges;"
    echo "alter user root@localhost identified by '$MARIADB_ROOT_PASSWORD';"
  } | $server --bootstrap
fi
exec $server
"""

LOGIN = '-uroot -p"$MARIADB_ROOT_PASSWORD"'
DUMP = (
    f"mariadb-dump {LOGIN} --single-transaction --routines --events shop >/var/lib/mysql/dump.sql"
)

IMAGE = "mariadb:lab"

#: The last release that did not mark such backups.
RELEASE_0_6 = RELEASES[5]

CLIENT = f"mariadb {LOGIN} --skip-column-names shop"
COUNT = "select count(*) from a; select count(*) from b"

#: Each transaction adds a row to both tables.
WRITES = "begin; insert into a values (); insert into b values (); commit; do sleep(0.02);"


def system_tables():
    """The files that ``START`` reads, by their paths in the image."""
    return {
        Path(f"/{name}.sql"): next(Path("/usr/share").glob(f"m*/m*_{ending}.sql"))
        for name, ending in (("tables", "system_tables"), ("users", "system_tables_data"))
    }


def write_image(path):
    programs = [Path(shutil.which(name)) for name in PROGRAMS]
    files = {Path("/bin", program.name): program for program in programs}
    files |= {library: library for library in images.libraries(programs)}
    files |= system_tables()
    texts = {"start": START, "etc/passwd": "root:x:0:0::/tmp:/bin/sh\n"}
    folders = dict.fromkeys(("var/lib/mysql", "run/mysqld", "tmp"), 0)
    root = images.root_archive(files, re.compile("^$"), texts, folders)
    path.write_bytes(images.build_archive(root, [IMAGE], {"Cmd": ["sh", "/start"]}))


def start_busy_database(cluster, cli, image):
    """Run MariaDB by the manual's recipe, with a client that writes. Returns the rows so far."""

    def sql(statements):
        return cli("exec", "db", "sh", "-c", f"{CLIENT} -e '{statements}'").split()

    write_image(image)
    cluster.playground.load_image(image, ["m1"])
    cli(
        *("service", "create", "--no-resolve-image", "--name=db", "--env=MARIADB_ROOT_PASSWORD=pw"),
        *(f"--health-cmd=mariadb {LOGIN} -e 'do 1'", "--health-interval=1s"),
        *("--health-start-period=5m", "--mount=src=data,dst=/var/lib/mysql"),
        *("--volume-policy=move", f"--backup-command={DUMP}", "--no-backup-pause", IMAGE),
    )
    sql("create table a (id serial); create table b (id serial)")
    writer = f"for i in $(seq 9000); do echo '{WRITES}'; done | mariadb {LOGIN} shop"
    cli("exec", "db", "sh", "-c", f"({writer}) >/dev/null 2>&1 &")
    return eventually(lambda: int(sql(COUNT)[1]), "the first rows")


def load_dump(printed, environ, folder):
    """Run the printed steps as they stand. Returns the numbers of rows in both tables."""
    steps = re.search(r"to load the dump into an empty data: ([^;\n]+)", printed)[1]
    count = f"swarmlet exec db sh -c '{CLIENT} -e \"{COUNT}\"'"
    done = subprocess.run(
        ["sh", "-c", f"({steps}) >&2 && {count}"],
        cwd=folder,
        env=environ | {"PATH": f"{Path(sys.executable).parent}:{environ.get('PATH', '/bin')}"},
        stdout=subprocess.PIPE,
        check=True,
    )
    return [int(number) for number in done.stdout.split()]


def test_the_rows_of_mariadb_come_back_by_the_steps_that_a_restore_prints(hosts, tmp_path):
    def cli(*words):
        return hosts.swarmlet("m1", *words).stdout

    (tmp_path / "backups").mkdir()
    cli("backup", "enable", f"{tmp_path}/backups")
    before = start_busy_database(hosts, cli, tmp_path / "image.tar")
    assert "trust only its dump" in cli("volume", "backup", "data")

    refusal = hosts.swarmlet("m1", "volume", "restore", "--yes", "data", check=False)
    socket = hosts.playground.layout.host("m1").socket
    environ = {"SWARMLET_HOST": f"unix://{socket}", "HOME": str(tmp_path)}
    in_a, in_b = load_dump(refusal.stderr, environ, tmp_path)
    assert in_a == in_b >= before


@pytest.mark.timeout(1800)
def test_a_recovery_does_not_start_mariadb_on_the_files_that_an_older_release_saved_unpaused(
    make_playground, make_laptop, tmp_path
):
    python = ("env", f"PYTHONPATH={unpacked(RELEASE_0_6, tmp_path)}", sys.executable, "-P")
    program = (*python, "-m", "swarmlet")
    options = PlaygroundOptions(daemon=(*program, "daemon"))
    lost = make_playground(managers=1, workers=0, options=options)

    def older(*words):
        return lost.run("m1", *program, *words).stdout

    (tmp_path / "backup.env").write_text("RESTIC_PASSWORD=of the place\n")
    (tmp_path / "place").mkdir()
    older(*PATIENT)
    older("backup", "enable", f"--env-file={tmp_path}/backup.env", f"{tmp_path}/place")
    before = start_busy_database(Cluster(lost), older, tmp_path / "image.tar")
    older("volume", "backup", "data")
    older("volume", "backup", "--pause", "data")
    older("backup", "now")
    lost.down()

    laptop = make_laptop(1)
    laptop.playground.load_image(tmp_path / "image.tar", ["a"])
    shutil.copytree(tmp_path / "place", laptop.playground.layout.data_dir / "shared-backups/place")
    laptop.environ["RESTIC_PASSWORD"] = "of the place"
    recovery = ("setup", "--restore=/srv/backups/place", "--skip-traffic-check", "root@a")
    printed = laptop.run(*recovery, fails=True)
    assert laptop.shell("a", "docker volume ls -q") == ""
    notes = laptop.run("volume", "backups", "data", "--format={{.Note}}.").splitlines()
    assert ["trust only its dump" in note for note in notes] == [True, False, True]

    in_a, in_b = load_dump(printed, laptop.environ, tmp_path)
    assert in_a == in_b >= before
    assert "its services run" in laptop.run(*recovery)
