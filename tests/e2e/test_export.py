"""A stack is exported while it is written to, and then runs under the real Docker Compose."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.e2e import postgres
from tests.e2e.cluster import IMAGE, LONGEST_COMMAND, eventually

COMPOSE = shutil.which("docker-compose")

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(
        COMPOSE is None or not postgres.HOME.exists(), reason="needs docker-compose and PostgreSQL"
    ),
]

HOSTS = (1, 1)

PROJECT = """
services:
  db:
    image: shop/db:1
    restart: always
    stop_signal: SIGINT
    volumes: ["data:/var/lib/postgresql/data", "./site:/site:ro"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 3s, start_period: 5m}
    deploy:
      x-swarmlet:
        volumes: {database: postgres, copies: 2}
  web:
    image: shop/web:1
    command: httpd -f -p 8000 -h /site
    user: "1000"
    restart: always
    stop_grace_period: 0s
    mem_limit: 64m
    cpus: 0.5
    tmpfs: /scratch
    ports: ["8000:8000"]
    links: ["db:sql"]
    environment: {PRICE: "$$5 $${HOME} 'no' #1", NUMBER: "010"}
    depends_on: {db: {condition: service_healthy}}
    volumes: ["./site:/site:ro", "./uploads:/uploads", "./web.conf:/etc/web.conf"]
    secrets: [token]
    deploy:
      x-swarmlet:
        http: {hosts: [shop.test], port: 8000, tls: "off"}
volumes:
  data:
secrets:
  token: {file: ./token}
"""

LOOK = """
set -e
echo "$PRICE $NUMBER"
cat /run/secrets/token /etc/web.conf /uploads/link
wget -qO- web:8000/page
stat -c '%n %a %u:%g %h' /run/secrets/token /site/page /etc/web.conf /uploads /uploads/*
"""

#: Like a laptop's user, the command cannot give files to others.
WITHOUT_CHOWN = ("setpriv", "--bounding-set=-chown,-fowner,-fsetid")

#: Commits a row every 50 ms, until it is ended.
WRITER = """
do $$ begin loop insert into t default values; commit; perform pg_sleep(0.05); end loop; end $$
"""


def run(folder, *argv):
    options = {"capture_output": True, "text": True, "timeout": 3 * LONGEST_COMMAND}
    done = subprocess.run(argv, cwd=folder, input="", check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def push_images(cluster, folder):
    postgres.write_root(folder / "root.tar")
    changes = (*postgres.CHANGES, "--change=USER postgres")
    cluster.engine("m1", "import", *changes, str(folder / "root.tar"), "shop/db:1")
    cluster.engine("m1", "tag", IMAGE, "shop/web:1")
    host = cluster.playground.layout.host("m1")
    for image in ("shop/db:1", "shop/web:1"):
        program = (sys.executable, "-m", "swarmlet", "-H", f"unix://{host.socket}")
        run(
            folder,
            "env",
            f"DOCKER_HOST=unix://{host.engine_socket}",
            *program,
            "image",
            "push",
            image,
        )


def write_project(folder):
    (folder / "site").mkdir(parents=True)
    (folder / "compose.yaml").write_text(PROJECT)
    for name in ("site/page", "token", "web.conf"):
        (folder / name).write_text(f"the $text of {name}\n")
        (folder / name).chmod(0o600)


@pytest.mark.spoils_cluster
def test_an_exported_stack_serves_the_same_rows_under_docker_compose(cluster, tmp_path):
    layout = cluster.playground.layout
    program = (sys.executable, "-m", "swarmlet", "-H", f"unix://{layout.host('m1').socket}")

    def in_task(service, *words, options=()):
        [task] = cluster.containers(f"shop_{service}")
        return cluster.engine(task["Host"], "exec", *options, task["Id"], *words).stdout

    push_images(cluster, tmp_path)
    write_project(tmp_path / "shop")
    run(tmp_path / "shop", *program, "compose", "up", "--wait")
    shutil.rmtree(tmp_path / "shop")
    eventually(
        lambda: "swarmlet_" in in_task("db", "psql", "-Atc", "show synchronous_standby_names"),
        "commits wait for the copy",
        within=180,
    )
    in_task("db", "psql", "-c", "create table t (id serial); insert into t default values")
    in_task("db", "psql", "-c", WRITER, options=["-d"])
    upload = "cd /uploads; echo logo >a; chown 33:34 a; chmod 2754 a; ln a b; ln -s a link"
    in_task("web", "sh", "-ec", f"{upload}; echo edited >>/etc/web.conf", options=["-u0"])
    seen = in_task("web", "sh", "-c", LOOK)
    assert "$5 ${HOME} 'no' #1 010" in seen
    committed = int(in_task("db", "psql", "-Atc", "select count(*) from t"))
    started = cluster.started()

    done = run(tmp_path, *WITHOUT_CHOWN, *program, "export", "shop", "shop-export")

    assert "Compose has no routes, so shop.test needs" in done.stderr
    assert cluster.started() == started
    assert int(in_task("db", "psql", "-Atc", "select count(*) from t")) > committed
    folder = tmp_path / "shop-export"
    assert not [path for path in (folder, *folder.rglob("*")) if path.stat().st_mode & 0o077]
    entries = cluster.swarmlet("m1", "audit", "--format", "json").stdout.splitlines()
    actions = {(entry["Action"], entry["Object"]) for entry in map(json.loads, entries)}
    assert {("stack.export", "shop"), ("volume.export", "shop_data")} <= actions

    # The worker becomes a machine with nothing but an empty engine.
    cluster.swarmlet("m1", "stack", "rm", "--yes", "--volumes", "shop")
    cluster.swarmlet("w1", "leave", "--force")
    for host in cluster.hosts:
        cluster.playground.stop_daemon(host)
    cluster.engine("w1", "system", "prune", "--all", "--force", "--volumes")
    assert not cluster.engine("w1", "images", "-q").stdout
    for path in (folder, *folder.rglob("*")):  # as after a copy by an ordinary user
        os.lchown(path, 1234, 1234)

    def compose(*words):
        return run(
            folder, COMPOSE, "-H", f"unix://{layout.host('w1').engine_socket}", *words
        ).stdout

    def sql(statement):
        return compose("exec", "db", "psql", "-qAtc", statement).strip()

    cluster.engine("w1", "load", "-i", str(folder / "images.tar"))
    compose("up", "-d")

    assert compose("exec", "web", "sh", "-c", LOOK) == seen
    compose("exec", "db", "sed", "", "/site/page")
    assert sql(f"select count(*) >= {committed} and count(*) = max(id) from t") == "t"
    assert sql("show synchronous_standby_names") == ""
    sql("insert into t values (-1)")
    compose("down")
    compose("up", "-d")
    assert sql("select min(id) from t") == "-1"
