"""History, rollback and atomic deployments of a stack, on a real engine."""

import json
from pathlib import Path
from typing import Any

from tests.e2e.cluster import Cluster, Done, eventually

HOSTS = (1, 0)

#: The image has no user ``bad``, so ``web`` cannot start in that version.
STACK = """\
x-app: &app
  image: busybox:lab
  stop_grace_period: 0s
  environment: {V: "%(version)s"}
  configs: [settings]
services:
  migrate:
    <<: *app
    command: "true"
  web:
    <<: *app
    command: sleep 1d
    user: "%(version)s"
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {order: start-first, monitor: 1s}}
  worker:
    <<: *app
    command: sleep 1d
    deploy: {update_config: {monitor: 1s}}
configs:
  settings: {content: "of %(version)s"}
"""


def deploy(cluster: Cluster, folder: Path, version: str, *options: str) -> Done:
    file = folder / "stack.yml"
    file.write_text(STACK % {"version": version})
    words = ("stack", "deploy", "--resolve-image=never", "-c", str(file), *options, "shop")
    return cluster.swarmlet("m1", *words, check=False)


def history(cluster: Cluster) -> list[Any]:
    lines = cluster.swarmlet("m1", "stack", "history", "--format=json", "shop").stdout
    return [json.loads(line) for line in reversed(lines.splitlines())]


def settings(cluster: Cluster, service: str) -> str:
    (container,) = cluster.wait_containers(service, 1)
    return cluster.engine("m1", "exec", container["Id"], "cat", "/settings").stdout


def test_a_stack_rolls_back_on_command_and_after_a_failed_atomic_deploy(cluster, tmp_path):
    for version in "123":
        assert deploy(cluster, tmp_path, version).returncode == 0
    web = cluster.started("shop_web")

    failed = deploy(cluster, tmp_path, "bad")
    assert failed.returncode == 9
    assert "shop_web, shop_worker stay changed" in failed.stderr
    assert "swarmlet stack rollback --to 3 shop (data and finished jobs" in failed.stderr
    runs = cluster.tasks("shop_migrate")
    undone = cluster.swarmlet("m1", "stack", "rollback", "shop")
    assert "shop is back at version 3" in undone.stderr
    assert "the work of shop_migrate stays" in undone.stderr
    assert settings(cluster, "shop_worker") == "of 3"
    assert cluster.started("shop_web") == web
    assert cluster.tasks("shop_migrate") == runs

    assert deploy(cluster, tmp_path, "bad", "--atomic", "--detach").returncode == 0
    eventually(
        lambda: len(entries := history(cluster)) == 7 and entries[-1]["State"] == "succeeded",
        "the leader takes the deployment back",
    )
    assert settings(cluster, "shop_worker") == "of 3"
    assert cluster.started("shop_web") == web

    cluster.swarmlet("m1", "stack", "rollback", "--to", "1", "shop")
    assert settings(cluster, "shop_web") == settings(cluster, "shop_worker") == "of 1"
    assert [(entry["State"], entry["ReturnsTo"]) for entry in history(cluster)[3:]] == [
        ("failed", None),
        ("succeeded", 3),
        ("failed", None),
        ("succeeded", 5),
        ("succeeded", 1),
    ]

    cluster.swarmlet("m1", "stack", "rm", "--yes", "shop")
    assert cluster.swarmlet("m1", "stack", "history", "shop", check=False).returncode == 3
