"""A stack is deployed, changed, stopped, rolled back and removed."""

import json
from pathlib import Path

from tests.commands.scenarios.services import mounted_text, running, starts, tasks

SHOP = """\
services:
  web:
    image: serves:1
    deploy: {replicas: 3, update_config: {parallelism: 0, monitor: 1s}}
  agent:
    image: serves:3
    deploy: {mode: global}
"""

WITH_FILES = """\
services:
  app:
    image: serves:1
    secrets: [key, {source: own, target: /own, mode: 0400}]
    configs: [{source: conf, target: /etc/conf}]
secrets:
  key: {external: true}
  own: {file: ./own.txt}
configs:
  conf: {file: ./conf.txt}
"""

#: No engine has the image of ``web`` in the version ``bad``.
VERSIONED = """\
services:
  migrate:
    image: completes:1
    configs: [settings]
  web:
    image: serves:VERSION
    configs: [settings]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {order: start-first, monitor: 1s}}
  worker:
    image: serves:1
    configs: [settings]
    deploy: {update_config: {monitor: 1s}}
configs:
  settings: {content: of VERSION}
"""


def deploy(cluster, text: str, *options: str, status: int = 0) -> str:
    """Deploy a file as the stack ``shop``, and return the command's stderr."""
    Path("stack.yml").write_text(text)
    result = cluster.run(
        "stack", "deploy", "--resolve-image=never", "-c", "stack.yml", *options, "shop"
    )
    assert result.status == status, result.err
    return result.err


def versions(cluster) -> dict[str, int]:
    return {service["ID"]: service["Version"]["Index"] for service in cluster.get("/services")}


def file_of(cluster, service: str, path: str = "/settings") -> str:
    [container] = running(cluster, service)
    return mounted_text(container, path)


def history(cluster) -> list[tuple[str, int | None]]:
    lines = cluster.ok("stack", "history", "--format=json", "shop").out.splitlines()
    return [(entry["State"], entry["ReturnsTo"]) for entry in map(json.loads, reversed(lines))]


def test_deploying_again_updates_only_the_service_that_has_changed(cluster):
    deploy(cluster, SHOP)
    assert "shop_web.1" in cluster.ok("stack", "ps", "shop").out
    assert cluster.ok("stack", "ls").out.split()[-2:] == ["shop", "2"]
    web = starts(cluster, "shop_web")
    [agent] = starts(cluster, "shop_agent")
    before = versions(cluster)

    deploy(cluster, SHOP)
    assert versions(cluster) == before
    assert starts(cluster, "shop_web") == web

    deploy(cluster, SHOP.replace("serves:1", "serves:2"))
    assert [container["Image"] for container in running(cluster, "shop_web")] == ["serves:2"] * 3
    assert starts(cluster, "shop_agent") == {agent}

    cluster.ok("stack", "rm", "--yes", "shop")
    assert cluster.get("/services") == []
    cluster.until(lambda: not cluster.machines["n1"].engine.containers)


def test_a_stack_is_stopped_started_and_restarted(cluster):
    def all_starts() -> set:
        return starts(cluster, "shop_web") | starts(cluster, "shop_agent")

    deploy(cluster, SHOP)
    before = versions(cluster)
    cluster.ok("stop", "shop")
    assert not all_starts()
    assert "Stopped on purpose: shop_agent, shop_web" in cluster.run("status").out

    cluster.ok("start", "shop")
    started = all_starts()
    assert len(started) == 4
    assert versions(cluster) == before
    assert "started" in cluster.ok("logs", "shop").out

    cluster.ok("restart", "shop_web")
    assert len(all_starts() - started) == 3
    assert {"service.stop", "service.start"} <= set(cluster.ok("audit").out.split())


def test_an_invalid_file_deploys_nothing_and_the_error_names_the_line(cluster):
    valid_lines = "services:\n  good:\n    image: serves:1\n  bad:\n    image: serves:1\n"
    for line, named in (
        ("    imagee: serves:1", "imagee"),
        ("    deploy: {replicas: many}", "replicas"),
        ("    cpuset: 0-1", "cpuset"),
        ("   x: [", "not indented"),
    ):
        error = deploy(cluster, f"{valid_lines}{line}\n", status=8)
        assert named in error
        assert "stack.yml:6" in error
    assert cluster.get("/services") == []


def test_removing_an_unknown_stack_fails_with_its_name(cluster):
    result = cluster.run("stack", "rm", "--yes", "nope")
    assert result.status == 3
    assert "nope" in result.err
    assert cluster.ok("--format=json", "stack", "ls").out == ""


def test_a_changed_config_is_deployed_rolled_back_and_removed_with_its_stack(cluster):
    cluster.ok("secret", "create", "key", "-", stdin="external")
    cluster.ok("config", "create", "conf", "-", stdin="external")
    Path("own.txt").write_text("its own")
    for content in ("a = 1", "a = 2"):
        Path("conf.txt").write_text(content)
        deploy(cluster, WITH_FILES)
        assert file_of(cluster, "shop_app", "/own") == "its own"
        assert file_of(cluster, "shop_app", "/etc/conf") == content
    before = starts(cluster, "shop_app")
    assert "unchanged" in deploy(cluster, WITH_FILES)
    assert starts(cluster, "shop_app") == before
    cluster.ok("service", "rollback", "shop_app")
    assert file_of(cluster, "shop_app", "/etc/conf") == "a = 1"
    cluster.ok("stack", "rm", "--yes", "shop")
    assert cluster.ok("secret", "ls", "--format={{.Name}}").out == "key\n"
    assert cluster.ok("config", "ls", "--format={{.Name}}").out == "conf\n"


def test_a_stack_rolls_back_on_command_and_after_a_failed_atomic_deployment(cluster):
    for version in "123":
        deploy(cluster, VERSIONED.replace("VERSION", version))
    web = starts(cluster, "shop_web")
    bad = VERSIONED.replace("VERSION", "bad")

    error = deploy(cluster, bad, status=9)
    assert "shop_web, shop_worker stay changed" in error
    assert "swarmlet stack rollback --to 3 shop (data and finished jobs" in error
    migrations = tasks(cluster, "shop_migrate")
    undone = cluster.ok("stack", "rollback", "shop")
    assert "shop is back at version 3" in undone.err
    assert "the work of shop_migrate stays" in undone.err
    assert file_of(cluster, "shop_worker") == "of 3"
    assert starts(cluster, "shop_web") == web
    assert tasks(cluster, "shop_migrate") == migrations

    deploy(cluster, bad, "--atomic", "--detach")
    cluster.sleep(30)  # asking for the history all the while would cost more
    cluster.until(lambda: history(cluster)[5:] == [("failed", None), ("succeeded", 5)])
    assert file_of(cluster, "shop_worker") == "of 3"
    assert starts(cluster, "shop_web") == web

    cluster.ok("stack", "rollback", "--to=1", "shop")
    assert file_of(cluster, "shop_web") == file_of(cluster, "shop_worker") == "of 1"
    assert history(cluster)[3:] == [
        ("failed", None),
        ("succeeded", 3),
        ("failed", None),
        ("succeeded", 5),
        ("succeeded", 1),
    ]
    cluster.ok("stack", "rm", "--yes", "shop")
    assert cluster.run("stack", "history", "shop").status == 3
