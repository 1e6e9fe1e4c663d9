"""MariaDB is backed up by a dump, without a pause, and its rows come back (docs/backups.md)."""

import re
import shutil
from pathlib import Path

import pytest
from scripts.practice_hosts import images

from tests.e2e.cluster import eventually

pytestmark = [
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

#: Each transaction adds a row to both tables.
WRITES = "begin; insert into a values (); insert into b values (); commit; do sleep(0.02);"


def write_root(path):
    programs = [Path(shutil.which(name)) for name in PROGRAMS]
    files = {Path("/bin", program.name): program for program in programs}
    files |= {library: library for library in images.libraries(programs)}
    for name, ending in (("tables", "system_tables"), ("users", "system_tables_data")):
        files[Path(f"/{name}.sql")] = next(Path("/usr/share").glob(f"m*/m*_{ending}.sql"))
    texts = {"start": START, "etc/passwd": "root:x:0:0::/tmp:/bin/sh\n"}
    folders = dict.fromkeys(("var/lib/mysql", "run/mysqld", "tmp"), 0)
    path.write_bytes(images.root_archive(files, re.compile("^$"), texts, folders))


def test_the_rows_of_mariadb_come_back_from_a_dump_that_needed_no_pause(hosts, tmp_path):
    def cli(*words, **options):
        return hosts.swarmlet("m1", *words, **options)

    def sql(statements):
        client = f"mariadb {LOGIN} --skip-column-names shop"
        return cli("exec", "-i", "db", "sh", "-c", client, stdin=statements).stdout.split()

    def counts():
        return [int(n) for n in sql("select count(*) from a; select count(*) from b")]

    write_root(root := tmp_path / "root.tar")
    hosts.engine("m1", "import", '--change=CMD ["sh", "/start"]', str(root), "mariadb:lab")
    hosts.docker("m1", "secret", "create", "backup", "-", stdin="RESTIC_PASSWORD=x\n")
    cli(
        *("service", "create", "--no-resolve-image", "--name=db", "--env=MARIADB_ROOT_PASSWORD=pw"),
        *(f"--health-cmd=mariadb {LOGIN} -e 'do 1'", "--health-interval=1s"),
        *("--health-start-period=5m", "--mount=src=data,dst=/var/lib/mysql"),
        *(f"--backup-to={tmp_path}/backups", "--backup-secret=backup", "mariadb:lab"),
    )
    options = ("--volume-policy", "move", "--backup-command", DUMP, "--no-backup-pause")
    cli("service", "update", *options, "db")
    sql("create table a (id serial); create table b (id serial)")
    writer = f"for i in $(seq 9000); do echo '{WRITES}'; done | mariadb {LOGIN} shop"
    cli("exec", "db", "sh", "-c", f"({writer}) >/dev/null 2>&1 &")
    before = eventually(lambda: counts()[1], "the first rows")

    cli("volume", "backup", "data")
    assert "paused the tasks" not in cli("volume", "inspect", "data").stdout

    cli("cp", "--backup", "latest", "data:/dump.sql", str(tmp_path))
    cli("service", "update", "--mount-add", "src=data2,dst=/var/lib/mysql", "db")
    assert sql("show tables") == []
    sql((tmp_path / "dump.sql").read_text())
    in_a, in_b = counts()
    assert in_a == in_b >= before
