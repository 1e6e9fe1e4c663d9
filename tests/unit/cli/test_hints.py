"""A word of Docker, Compose, kubectl or Heroku leads to the command that does its job."""

import json
import re
from fnmatch import filter as matching

import pytest
from swarmlet import __version__
from swarmlet.cli import hints
from swarmlet.cli.app import App
from swarmlet.cli.errors import render_error
from swarmlet.cli.main import GROUP_NOTES
from swarmlet.cli.tree import ROOT, GroupEntry, entry_at
from swarmlet.cli.ways import SYNONYMS, WAYS
from swarmlet.client.api import RemoteError
from swarmlet.errors import About

from tests.fakes import swarm
from tests.unit.cli.test_conventions import command
from tests.unit.cli.test_headings import flags_of
from tests.unit.test_docs import refusal

#: What people type, and the beginnings of the commands that they are shown.
MEANT = """
deploy -c config/shop.yml shop: stack deploy -c
up -d: stack deploy -c | compose up -d
apply -f shop.yml: stack deploy -c
docker compose -f shop.yml up -d: compose up -d
docker-compose ps: compose ps
stack update shop: stack deploy -c
down: compose down | stop STACK | stack rm
compose attach web: compose logs -f
compose events: events
compose images: compose ps
compose kill web: compose stop
compose ls: stack ls
compose port web 80: compose ps
compose scale web=2: compose up -d --scale
compose stats: stats
compose top: top
compose unpause: compose start
compose volumes: volume ls
ps -a: service ls | task ls
ls: service ls | stack ls | node ls
services: service ls
images: image ls
container ls: task ls
get pods: task ls
get all: service ls
get events: events
describe node a: node inspect
describe web: service inspect | node inspect
delete secret key: secret rm
delete pod web.1: task restart
create secret generic key: secret create
scale web=2: service scale
stack scale shop: service scale
rollback web: service rollback | stack rollback
rolback web: service rollback | stack rollback
rollout undo deployment/web: service rollback
rollout restart deployment/web: service restart
rollout status deployment/web: service why
set image deployment/web web=shop: service update --image
set env deployment/web A=1: service update --env-add
config:set A=1: service update --env-add | service update --config-rm
env: service inspect --pretty | service update --env-add
service env web: service inspect --pretty | service update --env-add
port-forward svc/db 5432: forward
service forward db 5432: forward
service exec web: exec
service shell web: exec
shell: exec
console: exec | run
ssh web: exec | ssh USER@HOST
node ssh a: ssh USER@HOST
drain a: node drain
cordon a: node update --availability pause
uncordon a: node activate
node restart a: node reboot
df: system df
volume df: system df
prune: system prune
image prune -a: system prune
login: stack deploy -c FILE --with-registry-auth | context create
config use-context prod: context use
cluster status: status
secret update key: service update --secret-rm
job create: service create --name JOB
domains:add shop.example.com: service update --route-add
why web: service why
explain pod web.1: task why
ip web: service endpoints
wait web: service ls --watch
volume browse data: run SERVICE ls
"""
CASES = [line.rpartition(": ")[::2] for line in MEANT.strip().splitlines()]


def named(advice: str) -> list[str]:
    """The commands in a hint, without the program's name."""
    return re.findall(r"(?:^|\), or )(?:swarmlet )?([^(]+) \(", advice)


@pytest.mark.parametrize(("line", "expected"), CASES)
def test_a_known_word_leads_to_our_command_and_does_nothing(cli, api, line, expected):
    result = cli(*line.split())
    assert (result.status in {2, 16}, api.requests) == (True, [])
    shown = named(re.findall(r"fix:  (.*)", result.err)[0])
    beginnings = expected.split(" | ")
    assert [way[: len(start)] for way, start in zip(shown, beginnings, strict=False)] == beginnings


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("servcie ls", "did you mean service?"),
        ("service lss proxy", "did you mean ls?"),
        ("network update a", "swarmlet network --help lists the commands"),
        ("volume restart a", "did you mean restore?"),
        ("secret scale a", "swarmlet secret --help lists the commands"),
        ("system restart", "did you mean restore?"),
        ("service help", "swarmlet service --help lists the commands"),
        ("rename a b", "swarmlet --help lists the commands"),
        ("plugin install a", "swarmlet --help lists the commands"),
        ("stack deploy --detach=false shop", "write --detach alone, or leave it out"),
        ("docker", "swarmlet --help lists the commands"),
        ("/", "swarmlet --help lists the commands"),
    ],
)
def test_no_command_for_another_job_is_named(cli, line, advice):
    assert f"fix:  {advice}\n" in cli(*line.split()).err


@pytest.mark.parametrize(("kind", "is_named"), [("service", 1), ("container", 1), ("node", 0)])
def test_a_name_from_the_compose_file_leads_to_the_full_name(kind, is_named):
    error = RemoteError(404, "web not found", code="not-found", advice="", about=About(kind))
    assert render_error(error, color=False).count("begins with its stack") == is_named


@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.command)
def test_each_way_is_a_whole_command_and_its_phrases_lead_to_it(way):
    program, *words = way.command.split()
    if program == "swarmlet":
        assert refusal(words) == ""
    for phrase in way.phrases.split(", "):
        assert way.command.removeprefix("swarmlet ") in named(hints.advise([], phrase.split()))


def test_each_synonym_leads_somewhere_and_has_one_meaning():
    others = [other for words in SYNONYMS.values() for other in words.split()]
    assert len(set(others)) == len(others)
    assert [other for other in others if not named(hints.advise([], [other]))] == []


def test_each_verb_of_the_tree_is_found_from_the_top():
    groups = [entry for entry in ROOT.values() if isinstance(entry, GroupEntry)]
    for verb in {verb for group in groups for verb in group.verbs} - set(ROOT):
        assert named(hints.advise([], [verb])), verb


VALUES = {
    "SERVICE": "web", "JOB": "web", "NODE": "wrk-1", "KEY": "A", "VALUE": "1", "IMAGE": "shop:2",
    "SIZE": "1M", "PORT": "80", "HOST": "shop.test", "NETWORK": "back", "VOLUME": "data",
    "PATH": "/data", "OLD": "old", "NEW": "new", "CRON": "@daily", "COMMAND": "dump",
}  # fmt: skip

#: For the ways that change a spec: what the spec that they send must have.
WRITTEN = {
    "service update --env-add": '"Env": ["A=1"]',
    "service update --env-rm": '"Env": []',
    "service update --image": '"Image": "shop:2@sha256:',
    "service update --limit-memory": '"MemoryBytes": 1048576',
    "service update --publish-add": '"PublishedPort": 80',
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
    "service ls --watch": "show changes",
    "stack deploy -c": "Each image is the newest of its tag",
    "stack deploy -c --build": "Build the images",
    "stack deploy -c --diff": "each field that would change",
    "stack deploy -c --with-registry-auth": "Send your registry login",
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
    "node reboot": "Drain and reboot", "node rm --uninstall": "takes out a node",
    "upgrade": "Upgrade all nodes", "setup": "form a cluster", "system df": "disk",
    "system prune": "Remove unused data", "volume rm": "with their data",
    "image push": "to the cluster", "image rm": "Remove tags", "context create": "for a cluster",
    "context use": "current context", "context ls": "which one is used",
    "context rm": "Remove contexts", "notify add": "message when a problem",
    "grant add": "Allow the deployers",
    "compose up -d": "Create, update and start", "compose up": "until the services end",
    "compose up -d --scale": "Run N replicas", "compose up -d --build": "Build also",
    "compose down": "The data stays", "compose stop": "Stop services", "stack ls": "List stacks",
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


@pytest.fixture
def _web(api):
    """A service with something of each kind that a way removes."""
    labels = {"swarmlet.http.hosts": "shop.test", "swarmlet.http.port": "80"}
    web = swarm.service("web", Labels=labels)
    template = web["Spec"]["TaskTemplate"]
    template["Networks"] = [{"Target": "back"}]
    template["ContainerSpec"]["Env"] = ["A=0"]
    for kind in ("Secret", "Config"):
        old = {f"{kind}ID": "1", f"{kind}Name": "old", "File": {"Name": "old"}}
        template["ContainerSpec"][f"{kind}s"] = [old]
        api.on(f"GET /{kind.lower()}s/new", {"ID": "2", "Spec": {"Name": "new"}})
    api.on("GET /services/web", web)
    api.on("GET /nodes/wrk-1", swarm.node("wrk-1"))
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": __version__}]})
    api.on("GET /distribution/shop:2/json", {"Descriptor": {"digest": f"sha256:{'a' * 64}"}})


@pytest.mark.usefixtures("_web")
@pytest.mark.parametrize("way", OURS, ids=lambda way: way.command)
def test_each_way_does_its_job(cli, api, way):
    path, options = path_and_options(way.command)
    key = " ".join([path, *options])
    if key in WRITTEN:
        cli(*re.sub(r"[A-Z]{3,}", lambda name: VALUES[name[0]], way.command).split()[1:])
        [write] = [request for request in api.requests if request.method == "POST"]
        assert WRITTEN[key] in json.dumps(write.body)
    else:
        texts = [param.help for param in command(path).params if set(param.opts) & set(options)]
        assert PROMISED[key] in " ".join(" ".join([command(path).help, *texts]).split())


@pytest.mark.parametrize("note", GROUP_NOTES.values(), ids=GROUP_NOTES)
def test_the_options_that_the_help_of_a_group_names_exist(note):
    paths = [path for path in ("service create", "service update", "stack deploy") if path in note]
    flags = ["--help", *(flag for path in paths for flag in flags_of(path))]
    assert [name for name in re.findall(r"--[\w*-]+", note) if not matching(flags, name)] == []


@pytest.mark.parametrize(
    ("line", "is_terminal", "is_shown"),
    [("node ps", True, True), ("node ps", False, False), ("node ps wrk-1", True, False)],
)
def test_the_tasks_of_one_node_lead_to_those_of_all(
    cli, api, monkeypatch, line, is_terminal, is_shown
):
    node = swarm.node("mgr-1")
    api.on(f"GET /nodes/{node['ID']}", node)
    api.on("GET /nodes/wrk-1", swarm.node("wrk-1"))
    monkeypatch.setattr(App, "is_terminal", lambda _, err=False: is_terminal and err)
    done = cli(*line.split())
    assert (done.status, "swarmlet task ls" in done.err) == (0, is_shown)


@pytest.mark.parametrize("line", ["image --help", "image ls --help", "image ls", "image newer"])
def test_the_commands_for_images_lead_to_newer_ones(cli, api, line):
    api.on("GET /swarmlet/images", [])
    done = cli(*line.split())
    assert re.search(r"stack\s+deploy[^.]*--diff", done.out + done.err)
