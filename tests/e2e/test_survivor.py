"""The only manager of two machines is lost. One command from the laptop keeps the other's data."""

import shutil
import subprocess

import pytest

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


def test_the_survivor_of_two_machines_keeps_what_was_written_after_the_backup(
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
