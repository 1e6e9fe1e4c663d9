"""``swarmlet compose``: an application is installed, upgraded and removed as its guide says."""

import json
import tarfile
from functools import partial

from tests.e2e import registry

HOSTS = (1, 1)

#: The image has its version in /word. ``db`` serves its files, and ``setup`` fetches one.
COMPOSE = """
x-app: &app
  image: ${IMAGE}
  stop_grace_period: 0s
services:
  db:
    image: busybox:lab
    command: [httpd, -f, -h, /data]
    restart: always
    stop_grace_period: 0s
    volumes: ["data:/data", "./library:/library"]
  web:
    <<: *app
    command: [sh, -c, "touch /uploads/started; sleep 600"]
    restart: always
    depends_on: [db]
    environment: [COLOUR]
    volumes: ["uploads:/uploads", "./site.conf:/site.conf:ro"]
  setup:
    <<: *app
    profiles: [setup]
    command: [sh, -c, "wget -qO- http://db/rows >&2"]
    depends_on: [db]
volumes: {data: {}, uploads: {}}
"""


def test_an_application_is_installed_upgraded_and_removed_with_the_usual_compose_commands(
    cluster, tmp_path
):
    folder = tmp_path / "My Shop"
    folder.mkdir()
    (folder / "docker-compose.yml").write_text(COMPOSE)
    (folder / "site.conf").write_text("first\n")
    compose = partial(cluster.swarmlet, "m1", "compose", "--project-directory", str(folder))

    def output(*words: str) -> list[str]:
        return compose(*words).stdout.split()

    def in_web(command: str, script: str) -> list[str]:
        return output(command, "-T", "web", "sh", "-c", script)

    with registry.running(cluster.playground.record.gateway, tmp_path) as reg:
        (folder / ".env").write_text(f"IMAGE={reg.address}/app:latest\nCOLOUR=red\n")
        reg.push(cluster, "app:latest", "one")

        # Before the first up, a one-off gets its database and its volume, and starts no service.
        assert in_web("run", "echo key >/uploads/key; cat /word /site.conf") == ["one", "first"]
        assert output("ps", "--services") == ["db"]
        fill = ("exec", "-T", "db", "tee", "/data/rows", "/library/photo")
        compose(*fill, stdin="row\n")
        assert output("up", "--no-log-prefix", "setup") == ["row"]
        assert output("up", "-d") == []
        assert in_web("exec", "cat /uploads/key") == ["key"]

        # A backup arrives on this machine, and its restore brings the data back.
        with_backup = ("run", "--rm", "-v", f"{tmp_path}/backup:/backup", "web")
        compose(*with_backup, "mv", "/uploads/key", "/backup")
        assert (tmp_path / "backup/key").read_text() == "key\n"
        compose(*with_backup, "cp", "/backup/key", "/uploads")
        assert "httpd" in output("top", "db")

        # A script's stop lasts, and its input reaches a container that it calls by Compose's name.
        script = "docker stop $0 && docker ps -qf name=$0 && docker start $0"
        script += " && docker exec -i $0 cat - /data/rows"
        ran = cluster.swarmlet("m1", "as-docker", "sh", "-c", script, "myshop-db-1", stdin="in\n")
        assert ran.stdout.split() == ["myshop-db-1", "myshop-db-1", "in", "row"]

        # A migration gets the new image and the new variables, while the old version runs.
        reg.push(cluster, "app:latest", "two")
        containers = output("ps", "-q")
        compose("up", "-d")
        compose("pull", "web")
        (folder / ".env").write_text(f"IMAGE={reg.address}/app:latest\nCOLOUR=blue\n")
        assert in_web("run", "cat /word /uploads/key; echo $COLOUR") == ["two", "key", "blue"]
        assert output("ps", "-q") == containers

        (folder / "site.conf").write_text("second\n")
        compose("restart", "web")
        assert in_web("exec", "cat /word /site.conf; echo $COLOUR") == ["one", "second", "red"]

        # Neither the data nor the pull is lost, and the tag's next move is not taken.
        compose("down")
        assert cluster.client("m1").get("/services") == []
        reg.push(cluster, "app:latest", "three")
        compose("up", "-d")
        assert in_web("exec", "cat /word /uploads/key; wget -qO- db/rows") == ["two", "key", "row"]

    assert compose("down", "-v", check=False).returncode == 7
    compose("down", "-v", "--yes")
    listed = cluster.swarmlet("m1", "volume", "ls", "--format", "json").stdout.splitlines()
    [kept] = {json.loads(row)["Name"] for row in listed if "myshop_" in row}
    assert kept.startswith("myshop_library")
    assert output("run", "db", "ls", "/data", "/library") == ["/data:", "/library:", "photo"]
    cluster.swarmlet("m1", "stack", "rm", "--volumes", "--yes", "myshop")


HOOKS = """
services:
  web:
    image: busybox:lab
    init: true
    user: "1000"
    command: sleep 600
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.role==worker]}}
    post_start:
      - {command: chown 1000 /data, user: "0"}
      - {command: "sh -c 'id -u >>log'", working_dir: /data}
    pre_stop: [{command: "sh -c 'echo stop >>/data/log'"}]
volumes: {data: {}}
"""


def test_hooks_run_with_their_user_and_folder_and_an_export_lacks_the_volumes(cluster, tmp_path):
    (tmp_path / "compose.yml").write_text(HOOKS)
    project = ("-p", "hooks", "--project-directory", str(tmp_path))
    compose = partial(cluster.swarmlet, "m1", "compose", *project)
    compose("up", "--wait")
    compose("stop")
    compose("start", "--wait")
    assert compose("exec", "-T", "web", "cat", "/data/log").stdout == "1000\nstop\n1000\n"
    compose("export", "-o", str(tmp_path / "web.tar"), "web")
    with tarfile.open(tmp_path / "web.tar") as archive:
        assert {"bin/sh", "data/log"} & {*archive.getnames()} == {"bin/sh"}
    compose("down", "-v", "--yes")
