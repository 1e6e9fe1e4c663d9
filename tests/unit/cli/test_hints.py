"""A word of Docker, Compose, kubectl or Heroku leads to the command that does its job."""

import re
from fnmatch import filter as matching

import pytest
from swarmlet.cli import hints
from swarmlet.cli.errors import render_error
from swarmlet.cli.group_help import GROUP_NOTES
from swarmlet.cli.tree import ROOT, GroupEntry
from swarmlet.cli.ways import SYNONYMS, WAYS
from swarmlet.client.api import RemoteError
from swarmlet.errors import About

from tests.fakes.command_tree import flags_of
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
compose unpause: compose start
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
login: compose up -d --with-registry-auth | context create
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
def test_a_command_known_from_other_tools_gets_a_hint_and_sends_no_request(
    cli, api, line, expected
):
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
        ("rename a b", "swarmlet help lists the commands"),
        ("plugin install a", "swarmlet help lists the commands"),
        ("stack deploy --detach=false shop", "write --detach alone, or leave it out"),
        ("docker", "did you mean as-docker?"),
        ("/", "swarmlet help lists the commands"),
    ],
)
def test_a_hint_never_suggests_a_command_that_does_something_else(cli, line, advice):
    assert f"fix:  {advice}\n" in cli(*line.split()).err


@pytest.mark.parametrize(("kind", "is_named"), [("service", 1), ("container", 1), ("node", 0)])
def test_a_not_found_error_hints_that_a_services_name_begins_with_its_stack(kind, is_named):
    error = RemoteError(404, "web not found", code="not-found", advice="", about=About(kind))
    assert render_error(error, color=False).count("begins with its stack") == is_named


@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.command)
def test_each_suggested_command_is_valid_and_is_found_by_each_of_its_phrases(way):
    program, *words = way.command.split()
    if program == "swarmlet":
        assert refusal(words) == ""
    for phrase in way.phrases.split(", "):
        assert way.command.removeprefix("swarmlet ") in named(hints.advise([], phrase.split()))


def test_each_command_synonym_is_listed_once_and_gets_a_suggested_command():
    others = [other for words in SYNONYMS.values() for other in words.split()]
    assert len(set(others)) == len(others)
    assert [other for other in others if not named(hints.advise([], [other]))] == []


def test_each_verb_typed_without_its_group_gets_a_hint():
    groups = [entry for entry in ROOT.values() if isinstance(entry, GroupEntry)]
    for verb in {verb for group in groups for verb in group.verbs} - set(ROOT):
        assert named(hints.advise([], [verb])), verb


@pytest.mark.parametrize("note", GROUP_NOTES.values(), ids=GROUP_NOTES)
def test_the_options_that_the_help_of_a_group_names_exist(note):
    paths = [path for path in ("service create", "service update", "compose up") if path in note]
    flags = ["--help", *(flag for path in paths for flag in flags_of(path))]
    assert [name for name in re.findall(r"--[\w*-]+", note) if not matching(flags, name)] == []
