"""What a service depends on, what ends, and which commit is older."""

import pytest
from swarmlet.cli import git
from swarmlet.cli.stacks.endings import find_endings
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.inputs import VariableGap, service_inputs
from swarmlet.stack.problems import Lack
from swarmlet.stack.project import load_project

FILE = """
x-shared: &shared ["A=${ALIASED}", PASSED, "B=${SAME:-x} $$ESCAPED ${UNSET:-$INNER}"]
services:
  base: {image: "app:$TAG"}
  web:
    extends: base
    environment: *shared
    configs: [site]
    env_file: [{path: local.env, required: false}]
  db: {image: "db:$OTHER"}
configs: {site: {content: "$CONTENT $EMPTY"}}
"""


def test_service_depends_on_the_variables_that_make_a_difference_to_it(tmp_path):
    (tmp_path / "a.yml").write_text(FILE)
    used = {"ALIASED", "PASSED", "INNER", "TAG", "CONTENT"}
    environ = dict.fromkeys((*used, "SAME", "ESCAPED", "OTHER"), "x") | {"EMPTY": ""}
    inputs = service_inputs(load_project([str(tmp_path / "a.yml")], environ), "web")
    assert inputs.given == used
    assert set(inputs.gaps) == {
        VariableGap("UNSET", Lack.DEFAULT, "B"),
        VariableGap("EMPTY", Lack.OPTIONAL),
    }
    assert not inputs.env_files


@pytest.mark.parametrize(
    ("text", "environ", "lack"),
    [
        ("$X", {}, Lack.REQUIRED),
        ("a${X}b", {}, Lack.REQUIRED),
        ("${Y:-$X}", {}, Lack.REQUIRED),
        ("${Y:-$X}", {"Y": "1"}, Lack.OPTIONAL),
        ("${X}", {"X": ""}, Lack.OPTIONAL),
        ("${X:+--user=$X}", {}, Lack.OPTIONAL),
        ("${X:-}", {}, Lack.DEFAULT),
        ("${X:-a}", {"X": ""}, Lack.DEFAULT),
        ("${X-a}", {}, Lack.DEFAULT),
        ("${X-a}", {"X": ""}, Lack.OPTIONAL),
    ],
)
def test_a_variable_is_required_only_where_it_is_unset_and_read_without_a_default(
    tmp_path, text, environ, lack
):
    (tmp_path / "a.yml").write_text(f"services: {{web: {{image: app, user: '{text}'}}}}")
    inputs = service_inputs(load_project([str(tmp_path / "a.yml")], environ), "web")
    assert {gap.lack for gap in inputs.gaps if gap.variable == "X"} == {lack}


def spec(labels):
    return ServiceSpec(labels={f"swarmlet.{key}": value for key, value in labels.items()})


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ({"volumes.copies": "2"}, {}, "copies of the data of db"),
        ({"volumes.copies": "3"}, {"volumes.copies": "2"}, "on 2 nodes"),
        ({"backup.to": "/backups"}, {}, "to its own place end"),
        ({"backup.schedule": "@daily"}, {}, "by its own schedule end"),
        ({}, {"backup.to": "none"}, "will not be backed up"),
    ],
)
def test_fewer_copies_or_backups_get_a_warning_and_more_get_none(old, new, words):
    [(_, line, _)] = find_endings({"db": spec(old)}, {"db": spec(new)})
    assert words in line
    assert not list(find_endings({"db": spec(new)}, {"db": spec(old)}))


def test_a_route_that_moves_to_another_service_is_not_reported_as_removed():
    routed = spec({"http.hosts": "shop.test", "http.port": "80"})
    assert list(find_endings({"old": routed}, {}))
    assert not list(find_endings({"old": routed}, {"new": routed}))


def test_commits_are_ordered_by_ancestry_and_in_a_shallow_clone_by_time(tmp_path, monkeypatch):
    whole = str(tmp_path)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    git.ask_git(whole, "init")

    def commit(year):
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"{year}-01-01T00:00:00Z")
        author = ("-c", "user.name=Ann", "-c", "user.email=ann@example.com")
        git.ask_git(whole, *author, "commit", "--allow-empty", "-m", "change")
        return git.checked_out(whole)

    first = commit(2020)
    with_wrong_clock = commit(2030)
    last = commit(2022)
    assert git.describe_lag(whole, with_wrong_clock, last) == "is older than"
    assert git.describe_lag(whole, last, with_wrong_clock) == ""
    git.ask_git(whole, "clone", "--depth=1", tmp_path.as_uri(), "shallow")
    assert git.describe_lag(f"{whole}/shallow", last, first) == ""
    assert git.describe_lag(f"{whole}/shallow", last, commit(2023)) == "is older than"
    git.ask_git(whole, "checkout", first.id)
    assert git.describe_lag(whole, commit(2024), last) == "does not contain"
