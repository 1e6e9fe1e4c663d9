"""The only manager of two machines is lost. One command from the laptop keeps the other's data."""

import shutil
import subprocess

import pytest

from tests.e2e import postgres
from tests.e2e.cluster import IMAGE, eventually
from tests.e2e.laptop import PATIENT, Laptop

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

PLACE = "/srv/backups/prod"
RESTORE = ("setup", "--restore", PLACE, "--skip-traffic-check")


def visit(laptop: Laptop, host: str) -> list[str]:
    address = laptop.playground.host(host).address
    command = ["curl", "-fsk", "--max-time", "10", "--noproxy", "*"]
    command += ["--resolve", f"shop.localhost:443:{address}", "https://shop.localhost"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()


def write(laptop: Laptop, word: str) -> None:
    laptop.run("exec", "shop", "sh", "-c", f"echo {word} >> /data/index.html")


def test_a_surviving_machine_keeps_the_data_that_was_written_after_the_last_backup(
    make_laptop, tmp_path
):
    if not all(map(shutil.which, ("restic", "haproxy", "curl"))):
        pytest.skip("needs restic, haproxy and curl")
    laptop = make_laptop(3)
    laptop.environ |= {"RESTIC_PASSWORD": "several long words"}
    (tmp_path / "backup.env").write_text("RESTIC_PASSWORD=several long words")
    laptop.run("setup", "--skip-traffic-check", "--name=prod", "root@a", "root@b")
    laptop.run(*PATIENT)
    laptop.run("node", "update", "--availability=pause", "a")
    options = ("--init", "--no-resolve-image", "--mount=type=volume,src=data,dst=/data")
    server = (IMAGE, "httpd", "-f", "-p", "8080", "-h", "/data")
    route = "--route=shop.localhost,port=8080"
    laptop.run("service", "create", "--name=shop", route, *options, *server)
    write(laptop, "saved")
    laptop.run("backup", "enable", f"--env-file={tmp_path}/backup.env", PLACE)
    write(laptop, "unsaved")
    assert "whose manager answers" in laptop.run(*RESTORE, "root@b", fails=True)

    laptop.playground.kill("a")
    doctor = "swarmlet doctor --only membership || true"
    eventually(lambda: "no leader" in laptop.shell("b", doctor), "b misses its manager")
    assert "name their machines too" in laptop.run(*RESTORE, "root@c", fails=True)
    assert "must not harm" in laptop.run(*RESTORE, "--rehearse", "root@b", fails=True)
    assert visit(laptop, "b") == ["saved", "unsaved"]
    done = laptop.run(*RESTORE, "root@c", "root@b")
    assert "keeps the data that is on b" in done
    assert "its context prod." in done
    assert laptop.roles() == {"b": False, "c": True}
    assert visit(laptop, "b") == visit(laptop, "c") == ["saved", "unsaved"]


def test_a_surviving_copy_of_a_database_keeps_the_commits_that_no_backup_has(make_laptop, tmp_path):
    if not (postgres.HOME.exists() and shutil.which("restic")):
        pytest.skip("needs PostgreSQL and restic")
    laptop = make_laptop(2)
    laptop.environ |= {"RESTIC_PASSWORD": "several long words"}
    (tmp_path / "backup.env").write_text("RESTIC_PASSWORD=several long words")
    laptop.run("setup", "--skip-traffic-check", "--name=prod", "root@a", "root@b")
    laptop.run(*PATIENT)
    postgres.write_root(root := tmp_path / "root.tar")
    for host in ("a", "b"):  # their engines do not see this folder
        argv, environ = laptop.playground.command_on(
            host, ("docker", "import", *postgres.CHANGES, "-", postgres.IMAGE)
        )
        with root.open("rb") as file:
            subprocess.run(argv, env=environ, stdin=file, capture_output=True, check=True)

    def sql(statement):
        return laptop.run("exec", "db", "psql", "-qAt", "-c", statement).strip()

    def says(text):
        return lambda: text in laptop.run("service", "why", "db")

    laptop.shell("a", "docker volume create data")  # the service goes to its volume
    laptop.run(
        *("service", "create", "--name=db", "--no-resolve-image", "--stop-signal=SIGINT"),
        *("--mount=src=data,dst=/var/lib/postgresql/data", "--volume-database=postgres"),
        *("--volume-copies=2", "--health-cmd=pg_isready -h 127.0.0.1", "--health-interval=1s"),
        *("--health-start-period=5m", postgres.IMAGE),
    )
    sql("create table t (word text)")
    eventually(says("commits wait for the copy on node b"), "the copy is complete", within=300)
    laptop.run("backup", "enable", f"--env-file={tmp_path}/backup.env", PLACE)
    sql("insert into t values ('saved')")
    spans = lambda: "any second" in laptop.run("volume", "backups", "data")  # noqa: E731
    eventually(spans, "the log is saved, and so is later than the copy's snapshot", within=300)
    sql("insert into t values ('unsaved')")
    laptop.playground.kill("a")

    doctor = "swarmlet doctor --only membership || true"
    eventually(lambda: "no leader" in laptop.shell("b", doctor), "b misses its manager")
    assert "the copy on node b took over" in laptop.run(*RESTORE, "root@b")
    assert sql("select word from t").split() == ["saved", "unsaved"]
    sql("insert into t values ('later')")
