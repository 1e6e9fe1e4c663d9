"""``setup --restore`` takes the files, repositories and places that each release has written."""

import shutil
import sys
from pathlib import Path

import pytest
from swarmlet.playground.playground import PlaygroundOptions
from swarmlet.state import formats

from tests.e2e import database, postgres
from tests.e2e.cluster import IMAGE, Cluster, diagnosed, eventually
from tests.e2e.volumes import test_postgres
from tests.needs import Marks
from tests.releases import FORMATS, RELEASES, unpacked

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

#: 0.1.0 did not save volumes.
WITH_VOLUMES = RELEASES[1:]

#: These have ``backup enable``.
WITH_PLACE = tuple(release for release in RELEASES if FORMATS[release] >= formats.V0_5)

#: These save the log of a database.
WITH_LOG = tuple(release for release in RELEASES if FORMATS[release] >= formats.V0_6)

PASSWORD = "of the place"

SERVER = ("httpd", "-f", "-p", "80", "-h", "/run/secrets")


def program_of(release: str, folder: Path) -> tuple[str, ...]:
    python = ("env", f"PYTHONPATH={unpacked(release, folder)}", sys.executable, "-P")
    return (*python, "-m", "swarmlet")


def back_up_and_lose(make_playground, release: str, folder: Path) -> None:
    """Have a release write its state and a volume into a folder, and destroy its machine."""
    program = program_of(release, folder.parent)
    options = PlaygroundOptions(daemon=(*program, "daemon"))
    playground = make_playground(managers=1, workers=0, options=options)
    cluster = Cluster(playground)
    cluster.docker("m1", "secret", "create", "index.html", "-", stdin=f"secret of {release}")
    web = ["--secret=index.html", "--publish=8080:80", "--stop-signal=KILL"]
    if release in WITH_VOLUMES:
        cluster.docker("m1", "secret", "create", "keys", "-", stdin="RESTIC_PASSWORD=old\n")
        web += ["--mount=src=data,dst=/data", "--label=swarmlet.backup.secret=keys"]
        web += [f"--label=swarmlet.backup.to={folder}/{release}"]
    cluster.create("web", *web, command=SERVER)
    cluster.wait_running("web", 1)
    if release in WITH_VOLUMES:
        cluster.engine("m1", "run", "--rm", "-v", "data:/d", IMAGE, "touch", f"/d/{release}")
        eventually(lambda: cluster.get("m1", "/swarmlet/volumes/data").get("Node"), "it has a node")
        playground.run("m1", *program, "volume", "backup", "data")
    words = f"--passphrase-file={folder}/words"
    playground.run("m1", *program, "system", "backup", words, f"{folder}/{release}.swarm")
    if release in WITH_PLACE:
        fill_place(cluster, program, release, folder)
    playground.down()


def fill_place(cluster: Cluster, program: tuple[str, ...], release: str, folder: Path) -> None:
    """Have a release save the cluster into a place, with one more volume that has no settings."""
    cluster.create("notes", "--mount=src=notes,dst=/notes", "--stop-signal=KILL")
    cluster.wait_running("notes", 1)
    cluster.engine("m1", "run", "--rm", "-v", "notes:/d", IMAGE, "touch", f"/d/{release}")
    eventually(lambda: cluster.get("m1", "/swarmlet/volumes/notes").get("Node"), "it has a node")
    (folder / "backup.env").write_text(f"RESTIC_PASSWORD={PASSWORD}\n")
    words = (f"--env-file={folder}/backup.env", f"{folder}/{release}.place")
    cluster.playground.run("m1", *program, "backup", "enable", *words)


def test_the_backups_of_each_release_can_be_restored_on_a_new_machine(
    make_playground, make_laptop, tmp_path
):
    if not all(map(shutil.which, ("restic", "curl"))):
        pytest.skip("needs restic and curl")
    folder = tmp_path / "saved"
    folder.mkdir()
    (folder / "words").write_text("correct horse\n")
    for release in RELEASES:
        back_up_and_lose(make_playground, release, folder)

    laptop = make_laptop(1)
    shutil.copytree(folder, laptop.playground.layout.data_dir / "shared-backups/saved")
    laptop.shell("a", f"mkdir -p {tmp_path} && ln -s /srv/backups/saved {folder}")
    visit = f"curl -fsS --max-time 20 --noproxy '*' {laptop.playground.host('a').address}:8080"

    def restore(release: str, *source: str) -> None:
        assert "its services run" in laptop.run("setup", *source, "--skip-traffic-check", "root@a")
        assert laptop.shell("a", visit) == f"secret of {release}"
        if release in WITH_VOLUMES:
            assert laptop.run("exec", "web", "ls", "/data").split() == [release]

    leave = "swarmlet leave --force --yes && docker volume rm -f data notes"
    for release in RELEASES:
        restore(release, f"--restore={folder}/{release}.swarm", f"--passphrase-file={folder}/words")
        laptop.shell("a", leave)
    laptop.environ["RESTIC_PASSWORD"] = PASSWORD
    for release in WITH_PLACE:
        restore(release, f"--restore={folder}/{release}.place")
        assert laptop.run("exec", "notes", "ls", "/notes").split() == [release]
        laptop.shell("a", leave)


def machine_for_database(playground, folder: Path) -> test_postgres.Postgres:
    cluster = Cluster(playground)
    cluster.use_patient_timers()
    postgres.import_image(cluster, folder)
    cluster.docker("m1", "secret", "create", "backup", "-", stdin=f"RESTIC_PASSWORD={PASSWORD}\n")
    return test_postgres.Postgres(cluster, folder)


@Marks(database.MARKS)
@pytest.mark.parametrize("release", WITH_LOG, ids=lambda commit: commit[:7])
def test_the_log_that_a_release_has_saved_is_replayed_onto_its_backup(
    make_playground, release, tmp_path
):
    options = PlaygroundOptions(daemon=(*program_of(release, tmp_path), "daemon"))
    playground = make_playground(managers=1, workers=1, options=options)
    with diagnosed(playground):
        db = machine_for_database(playground, tmp_path)
        db.create(f"--backup-to={db.backups}", "--backup-secret=backup")
        db.wait_says("backed up as")
        eventually(lambda: test_postgres.spans(db), "the log is saved", within=database.WITHIN)
        db.sql("insert into t values (1)", "select pg_switch_wal()", "insert into t values (2)")
        moment = db.moment()
        db.sql("insert into t values (3)")
        db.cli("volume", "verify", "app_data")  # it has the last commits saved
    playground.down()

    with diagnosed(playground := make_playground(managers=1, workers=1)):
        db = machine_for_database(playground, tmp_path)
        db.create()
        restore = ("volume", "restore", "--yes", f"--from={db.backups}", "--secret=backup")
        for words, rows in (((), "1 2 3"), ((f"--at={moment}",), "1 2")):
            db.cli(*restore, *words, "app_data")
            db.wait_running()
            assert test_postgres.ids(db) == rows
