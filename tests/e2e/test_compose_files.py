"""The files and the data of a Compose file, deployed from a folder that no node can see."""

import random
import shutil
import subprocess
import sys
from pathlib import Path

from swarmlet.stack.compose.paths import volume_key

from tests.e2e.cluster import IMAGE, Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (1, 1)

WITH_VOLUME = "busybox:with-volume"

COMPOSE = f"""
x-app: &app {{image: "{IMAGE}", command: sleep 999, stop_grace_period: 0s, restart: always}}
services:
  web:
    <<: *app
    volumes: ["./site:/home:ro"]
    secrets: [empty]
  db:
    <<: *app
    image: {WITH_VOLUME}
    user: "1000"
    volumes: ["./data:/data", "./db.conf:/etc/db.conf", "./large:/large"]
secrets:
  empty: {{file: ./empty}}
"""

#: Only this command sees a checkout at the place from which it deploys.
HIDDEN = 'mount --bind "$0" "$0/../view" && cd "$0/../view" && exec "$@"'


def run_in(cluster: Cluster, checkout: Path, *words: str) -> subprocess.CompletedProcess:
    socket = cluster.playground.layout.host("m1").socket
    program = [sys.executable, "-m", "swarmlet", "-H", f"unix://{socket}"]
    argv = ["unshare", "-m", "sh", "-c", HIDDEN, str(checkout), *program, *words]
    return subprocess.run(argv, capture_output=True, text=True, input="", timeout=200, check=False)


def deploy(cluster: Cluster, checkout: Path, *options: str, status: int = 0) -> str:
    words = ("--as-compose", "-c", "compose.yml", "--resolve-image=never", "--timeout=90s")
    done = run_in(cluster, checkout, "stack", "deploy", *words, *options, "app")
    assert done.returncode == status, done.stderr
    return done.stderr


def inside(cluster: Cluster, service: str, script: str) -> list[str]:
    (container,) = cluster.wait_containers(f"app_{service}", 1)
    done = cluster.engine(container["Host"], "exec", container["Id"], "sh", "-c", script)
    return done.stdout.split()


def make_laptop(laptop: Path) -> None:
    (laptop / "site").mkdir(parents=True)
    (laptop / "large").mkdir()
    (laptop / "compose.yml").write_text(COMPOSE)
    (laptop / "site/run").write_text("#!/bin/sh\necho one\n")
    (laptop / "site/run").chmod(0o755)
    (laptop / "db.conf").write_text("first\n")
    (laptop / "empty").touch()
    (laptop / "large/noise").write_bytes(random.Random(1).randbytes(600_000))


def test_config_files_are_uploaded_and_data_is_kept_whichever_checkout_deploys(
    cluster, tmp_path, defer
):
    for host in cluster.hosts:
        script = "mkdir -m 777 /rows"
        cluster.engine(host, "run", "--network=none", "--name=draft", IMAGE, "sh", "-c", script)
        cluster.engine(host, "commit", "--change=VOLUME /rows", "draft", WITH_VOLUME)
        cluster.engine(host, "rm", "draft")
    defer(cluster.swarmlet, "m1", "stack", "rm", "--yes", "--volumes", "app")
    (tmp_path / "view").mkdir()
    laptop = tmp_path / "laptop"
    make_laptop(laptop)

    way = deploy(cluster, laptop, status=8).partition("first run: swarmlet ")[2].splitlines()[0]
    assert way == f"volume restore --upload large app_{volume_key('app', './large')}"
    uploaded = run_in(cluster, laptop, *way.split(), "--yes")
    assert uploaded.returncode == 0, uploaded.stderr
    assert "volumes that images declare are kept: /rows of db" in deploy(cluster, laptop)
    assert inside(cluster, "web", "/home/run; wc -c </run/secrets/empty") == ["one", "0"]
    script = "echo row | tee /data/a >/rows/a; cat /etc/db.conf; wc -c </large/noise"
    assert inside(cluster, "db", script) == ["first", "600000"]
    rows = "cat /data/a /rows/a /etc/db.conf"

    # A pipeline has neither the data nor the ignored configuration.
    pipeline = tmp_path / "pipeline"
    shutil.copytree(laptop, pipeline, ignore=shutil.ignore_patterns("large", "db.conf"))
    (pipeline / "site/run").write_text("#!/bin/sh\necho two\n")
    before = cluster.started("app_db")
    deploy(cluster, pipeline)
    assert inside(cluster, "web", "/home/run") == ["two"]
    assert cluster.started("app_db") == before

    archived = run_in(cluster, laptop, "as-docker", "sh", "-c", "tar cf - data | tar xOf - data/a")
    assert archived.stdout == "row\n", archived.stderr
    shutil.rmtree(laptop / "data")

    # Somebody has run Compose on the laptop.
    cluster.swarmlet("m1", "stack", "rm", "--yes", "app")
    (laptop / "data").mkdir()
    (laptop / "data/local").write_text("local\n")
    (laptop / "db.conf").write_text("second\n")
    assert "restore ./data" in deploy(cluster, laptop)
    fetched = run_in(cluster, laptop, "compose", "-p", "app", "fetch", "./data", "--to", "copy")
    assert fetched.returncode == 0, fetched.stderr
    assert (laptop / "copy/a").read_text() == "row\n"
    assert inside(cluster, "db", f"{rows}; ls /data") == ["row", "row", "second", "a"]

    (node,) = cluster.places("app_db")
    defer(cluster.reset_nodes)
    cluster.swarmlet("m1", "node", "update", "--availability=drain", node)
    eventually(lambda: set(cluster.places("app_db")) - {node}, "the database has moved")
    assert inside(cluster, "db", rows) == ["row", "row", "second"]
