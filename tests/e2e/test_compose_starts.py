"""A Compose file's starts, names and proxy on real engines, also after a drain."""

from pathlib import Path

from tests.e2e.cluster import eventually
from tests.e2e.test_traefik import answers, program

__all__ = ["program"]


#: Managers and workers of its playground.
HOSTS = (1, 1)

FILE = """
x-all: &all {image: "busybox:lab", init: true, stop_grace_period: 0s}
services:
  db:  # It binds to its name, and is healthy only after a client has reached it.
    <<: *all
    container_name: shop_pg
    command: [sh, -c, "own=$$(wget -O- http://db:1/ 2>&1 | grep -om1 '10[.][0-9.]*');
      exec httpd -f -v -p $$own:80 -h /etc 2>/tmp/log"]
    healthcheck:
      {test: "grep -q . /tmp/log && wget -qO- http://db/hostname", interval: 1s, retries: 1}
  seed:
    <<: *all
    depends_on: [db]
    links: ["db:database"]
    command: [sh, -c, "sleep 2; until wget -qO- http://database/hostname; do sleep 1; done"]
  web:
    <<: *all
    depends_on: {seed: {condition: service_completed_successfully}}
    command: [sh, -c, "until wget -qO /tmp/index.html http://shop_pg/hostname; do sleep 1; done;
      exec httpd -f -p 80 -h /tmp"]
    labels:
      traefik.http.routers.web.rule: Host(`web.example`)
    expose: [80]
  once: {<<: *all, command: "true"}
  proxy:
    <<: *all
    ports: ["8080:80"]
    command: [/traefik, "--entrypoints.web.address=:80", --providers.docker]
    volumes: [/var/run/docker.sock:/var/run/docker.sock:ro, MOUNTS]
"""


def test_a_compose_file_starts_as_under_compose_and_its_services_move_with_their_traefik(
    cluster, program, tmp_path
):
    loaders = (f"{path.resolve()}:{path}:ro" for path in Path("/lib64").glob("ld-linux*"))
    file = tmp_path / "compose.yml"
    file.write_text(
        FILE.replace("MOUNTS", ", ".join([f"{program.resolve()}:/traefik:ro", *loaders]))
    )
    options = ("--as-compose", "--resolve-image=never", "-c", str(file))
    deployed = cluster.swarmlet("m1", "stack", "deploy", *options, "starts")
    assert "starts_once: 1/1 complete" in deployed.stderr
    assert len(cluster.tasks("starts_db")) == 1, "it was not killed while it was unhealthy"
    before = eventually(lambda: answers(cluster, "web"), "Traefik reaches web")

    [home] = cluster.places("starts_proxy")
    cluster.swarmlet("m1", "node", "update", "--availability=drain", home)
    for name in ("starts_db", "starts_web", "starts_proxy"):
        eventually(lambda name=name: set(cluster.places(name)) - {home}, f"{name} has moved")
    # The page has the database's host name, which outlasts the move.
    eventually(lambda: answers(cluster, "web") == before, "Traefik reaches web on the other node")
    assert [len(cluster.tasks(name)) for name in ("starts_seed", "starts_once")] == [1, 1]
    cluster.swarmlet("m1", "stack", "rm", "--yes", "--volumes", "starts")
