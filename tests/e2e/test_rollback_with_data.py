"""A migration deletes a real PostgreSQL's rows, and a rollback brings back rows and uploads."""

import pytest

from tests.cases import few_of
from tests.e2e import database, postgres
from tests.e2e.cluster import eventually
from tests.e2e.test_compose_rehearse import START

pytestmark = [*database.MARKS, pytest.mark.timeout(600)]

HOSTS = (1, 1)

#: ``web`` stores a file and then a row that names it, all the time.
FILE = """
name: {name}
x-image: &image {{image: "{image}", pull_policy: never, init: true}}
services:
  db:
    <<: *image
    restart: always
    stop_signal: SIGINT
    command: [sh, -c, "{start}"]
    volumes: ["data:{data}"]
    healthcheck: {{test: pg_isready -h 127.0.0.1, interval: 1s, start_period: 5m}}
    deploy:
      placement: {{constraints: [node.hostname==w1]}}
      x-swarmlet: {settings}
  migrate:
    <<: *image
    command: [psql, -hdb, -Upostgres, -c, "{migration}"]
    depends_on: {{db: {{condition: service_healthy}}}}
  web:
    <<: *image
    user: "0"
    restart: always
    command:
      - sh
      - -c
      - while :; do read n < /proc/sys/kernel/random/uuid; n={version}-$$n; echo > /uploads/$$n;
        psql -qhdb -Upostgres -c "insert into pictures values ('$$n')" -c "select pg_sleep(0.2)";
        done
    volumes: ["uploads:/uploads"]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy:
      placement: {{constraints: [node.hostname==m1]}}
      x-swarmlet: {{return-point: true}}
volumes: {{data: , uploads: }}
secrets: {{backup: {{external: true}}}}
"""
#: The point is asked for, since a test's machine may be too busy for a quick one.
SETTINGS = {
    "log": "{{volumes: {{database: postgres}}, backup: {{to: {place}, secret: backup}}}}",
    "copy": "{{return-point: true}}",
}


class Shop:
    def __init__(self, hosts, folder, name):
        self.hosts = hosts
        self._folder = folder
        self._name = name

    def compose(self, *words):
        return self.hosts.swarmlet("m1", "compose", "-f", str(self._folder / "compose.yml"), *words)

    def deploy(self, version, migration):
        text = FILE.format(
            name=self._name,
            image=postgres.IMAGE,
            data=postgres.DATA,
            start=START,
            settings=SETTINGS[self._name].format(place=self._folder / "backups"),
            version=version,
            migration=migration,
        )
        (self._folder / "compose.yml").write_text(text)
        return self.compose("up", "--wait").stderr

    def rows(self):
        words = ("psql", "-qAt", "-Upostgres", "-h127.0.0.1", "-c", "select * from pictures")
        return set(self.compose("exec", "-T", "db", *words).stdout.split())

    def uploads(self):
        return set(
            self.compose("exec", "-T", "web", "sh", "-c", "cd /uploads; echo *").stdout.split()
        )


@pytest.fixture(scope="module")
def prepared(hosts, tmp_path_factory):
    hosts.use_patient_timers()
    postgres.import_image(hosts, tmp_path_factory.mktemp("image"))
    hosts.docker("m1", "secret", "create", "backup", "-", stdin="RESTIC_PASSWORD=open sesame\n")
    return hosts


@pytest.mark.parametrize("way", few_of(SETTINGS, always=["log"]))
def test_deleted_rows_come_back_with_the_uploads_that_they_name(prepared, tmp_path, way):
    shop = Shop(prepared, tmp_path, way)
    shop.deploy("old", "create table if not exists pictures (name text)")

    def is_log_saved():
        return "being saved" in prepared.swarmlet("m1", "volume", "inspect", "log_data").stdout

    if way == "log":
        eventually(is_log_saved, "the database's log is saved", within=database.WITHIN)
    earlier = eventually(shop.rows, "the first rows")

    said = shop.deploy("new", "delete from pictures")
    assert f": {way}_data, {way}_uploads\n" in said, said
    point = prepared.get("m1", f"/swarmlet/stacks/{way}/deployments")[0]["Point"]
    assert not point["Missing"]
    later = eventually(shop.rows, "the new version's rows")
    assert later.isdisjoint(earlier)
    old_uploads = {name for name in shop.uploads() if name.startswith("old")}

    said = shop.compose("rollback", "--with-data", "--yes").stderr
    assert f"set aside as volume {way}_data-aside-" in said, said
    rows, uploads = shop.rows(), shop.uploads()
    assert earlier <= rows <= uploads
    assert not any(name.startswith("new") for name in rows | uploads)
    assert old_uploads <= uploads
    assert len(old_uploads - rows) <= 1  # its stop may have come between the file and the row
    eventually(lambda: shop.rows() > rows, "the old version writes again")
    if way == "log":
        eventually(is_log_saved, "the backups go on", within=database.WITHIN)
    shop.compose("down")
