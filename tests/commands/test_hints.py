"""The commands that hints name do their job, and lists lead to related commands."""

import json
import re

import pytest
from swarmlet.cli.tree import entry_at
from swarmlet.cli.ways import WAYS

from tests.commands.service.helpers import create, run, update
from tests.fakes.command_tree import command

VALUES = {
    "SERVICE": "web", "JOB": "job", "NODE": "n1", "KEY": "A", "VALUE": "1", "IMAGE": "shop:2",
    "SIZE": "8M", "PORT": "8080", "HOST": "shop.test", "NETWORK": "back", "VOLUME": "data",
    "PATH": "/data", "OLD": "old", "NEW": "new", "CRON": "@daily", "COMMAND": "dump",
}  # fmt: skip

#: For the ways that change a spec: what the spec that they send must have.
WRITTEN = {
    "service update --env-add": '"Env": ["A=1"]',
    "service update --env-rm": '"Env": []',
    "service update --image": '"Image": "shop:2@sha256:',
    "service update --limit-memory": '"MemoryBytes": 8388608',
    "service update --publish-add": '"PublishedPort": 8080',
    "service update --route-add": 'hosts": "shop.test"',
    "service update --route-rm": '"Labels": {}',
    "service update --http-maintenance": 'maintenance": "true"',
    "service update --network-add": '"Networks": [{"Target": "back"}]',
    "service update --network-rm": '"Networks": []',
    "service update --mount-add": '"Type": "volume"',
    "service update --secret-rm --secret-add": '"Secrets": [{"SecretName": "new"',
    "service update --config-rm --config-add": '"Configs": [{"ConfigName": "new"',
    "service update --schedule": '"swarmlet.schedule": "@daily"',
    "service update --label-add": '"A": "1"',
    "service create --name --mode --schedule": '"swarmlet.schedule": "@daily"',
    "node update --availability": '"Availability": "pause"',
    "node update --label-add": '"Labels": {"A": "1"}',
}

#: For the other ways: where the help of the command, or of its options, promises the job.
PROMISED = {
    "export": "as a project for Docker Compose",
    "client rm": "Revoke the certificates",
    "service ls --watch": "show changes",
    "stack deploy -c": "Each image is the newest of its tag",
    "compose up --dry-run": "Show what would be done",
    "compose pull": "Look up the newest image",
    "compose up -d --with-registry-auth": "Send your registry login",
    "stop": "Stop", "start": "Start", "stack rm": "Remove stacks",
    "stack services": "List the services", "service ls": "List services",
    "task ls": "tasks of all services", "service why": "Explain why",
    "service inspect": "details of services", "service inspect --pretty": "details of services",
    "service logs": "logs of services", "service rm": "Remove services",
    "task restart": "start new ones in their place", "exec": "a shell",
    "exec --image": "a task that has no shell",
    "run": "new container", "logs": "logs", "cp": "out of",
    "forward": "reachable at 127.0.0.1", "events": "as they happen", "stats": "processor",
    "top --view": "dashboard", "node ls": "List nodes", "node add": "join them",
    "node activate": "run new tasks again", "node drain": "Move all tasks",
    "node reboot": "Drain and reboot", "node rm --uninstall": "removes a running node",
    "upgrade": "Upgrade all nodes", "setup": "form a cluster", "system df": "disk",
    "system prune": "Remove unused data", "volume rm": "with their data",
    "image push": "to the cluster", "image rm": "Remove tags", "context create": "for a cluster",
    "context use": "current context", "context ls": "which one is used",
    "context rm": "Remove contexts", "notify add": "message when a problem",
    "grant add": "Give the deployers",
    "compose up -d": "Create, update and start",
    "compose up -d --build": "Build images even if",
    "compose down": "The data stays", "compose stop": "Stop services",
    "compose ps": "List the containers", "compose build": "push them to the cluster",
    "compose logs -f": "show new lines", "volume ls": "List",
    "service rollback": "previous version", "stack rollback": "earlier version",
    "cp --backup": "out of a backup", "volume restore --upload": "a tar archive",
    "volume restore --into": "VOLUME stays as it is",
}  # fmt: skip

OURS = [way for way in WAYS if way.command.startswith("swarmlet ")]


def path_and_options(line: str) -> tuple[str, list[str]]:
    words = line.split()[1:]
    path = " ".join(words[:2]) if entry_at(" ".join(words[:2])) else words[0]
    return path, [word for word in words if word.startswith("-")]


def key_of(way) -> str:
    path, options = path_and_options(way.command)
    return " ".join([path, *options])


@pytest.mark.parametrize("way", [way for way in OURS if key_of(way) in WRITTEN], ids=key_of)
def test_each_suggested_command_that_changes_a_spec_sends_that_change(cluster, way):
    """The service has something of each kind that a way removes."""
    cluster.world.registry.push("shop:2")
    network = cluster.ok("network", "create", "back").out.strip()
    for noun in ("secret", "config"):
        for name in ("old", "new"):
            cluster.ok(noun, "create", name, "-", stdin="x")
    create(cluster, "--replicas 0 -e A=0 --secret old --config old")
    create(cluster, "--mode replicated-job --schedule @monthly", name="job")
    if "-add" not in way.command:
        update(cluster, "--route-add shop.test,port=80 --network-add back")
    if "create" in way.command:
        cluster.delete("/services/job")
    line = re.sub(r"[A-Z]{3,}", lambda name: VALUES[name[0]], way.command)
    result = run(cluster, line.removeprefix("swarmlet "))
    assert result.status == 0, result.err
    [write] = [request for request in result.requests if request.method == "POST"]
    assert WRITTEN[key_of(way)] in json.dumps(write.body).replace(network, "back")


@pytest.mark.parametrize("way", [way for way in OURS if key_of(way) not in WRITTEN], ids=key_of)
def test_the_help_of_each_other_suggested_command_describes_what_it_is_suggested_for(way):
    path, options = path_and_options(way.command)
    texts = [param.help for param in command(path).params if set(param.opts) & set(options)]
    assert PROMISED[key_of(way)] in " ".join(" ".join([command(path).help, *texts]).split())


def test_node_ps_without_a_name_suggests_task_ls_on_a_terminal(cluster):
    hint = "swarmlet task ls"
    assert hint in cluster.ok("node", "ps", terminal=True).err
    assert hint not in cluster.ok("node", "ps").err
    assert hint not in cluster.ok("node", "ps", "n1", terminal=True).err


def test_the_image_commands_suggest_compose_pull_for_finding_newer_images(cli):
    for line in ("image --help", "image ls --help", "image ls", "image newer"):
        done = cli(*line.split())
        assert re.search(r"compose\s+pull", done.out + done.err), line
