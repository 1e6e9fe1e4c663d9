"""The public interface of each release still exists. Both sides are listed from their code."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from scripts.reference_pages.routes import own_routes
from swarmlet import __version__
from swarmlet.model import since
from swarmlet.model.problems import ProblemKind
from swarmlet.model.service_labels import GROUPS

from tests.cases import few_of
from tests.golden import interface
from tests.golden.interface import REQUIRES
from tests.releases import FORMATS, RELEASES, TODAY, unpacked, version_of

pytestmark = pytest.mark.real  # it needs the git history

Interface = dict[str, set[str]]

#: The parts of an interface, each with an entry that every release has.
PARTS = {
    "commands": "swarmlet stack deploy --timeout VALUE",
    "exit statuses": "not-converged: exit status 9",
    "routes": "POST /services/{}/update",
    "stack-file keys": ".services.*.deploy.replicas",
    "labels": "swarmlet.lb.drain",
    "settings": "advertise_addr",
    "metrics": "swarmlet_tasks{state}",
    "Python names": "swarmlet.playground.playground.Playground.client.get(path=)",
}


def interface_of(code: Path, *pages: Path) -> Interface:
    argv = [sys.executable, "-P", interface.__file__, *pages]
    environ = os.environ | {"PYTHONPATH": str(code)}
    output = subprocess.run(argv, env=environ, stdout=subprocess.PIPE, check=True).stdout
    parts = {part: set(names) for part, names in json.loads(output).items()}
    assert parts.pop("package") == {str(code / "swarmlet")}
    assert parts.keys() == {
        *PARTS,
        "kinds of problems",
    }  # the first two releases have no such kinds
    return parts


# The last release offers all that earlier ones did, or this test would have stopped it.
@pytest.fixture(
    scope="module", params=few_of(RELEASES, always=RELEASES[-1:]), ids=lambda commit: commit[:7]
)
def interfaces(request, tmp_path_factory) -> tuple[Interface, Interface]:
    """The interface of a release, and the current one."""
    release = unpacked(request.param, tmp_path_factory.mktemp("release"))
    return interface_of(release, release), interface_of(TODAY, release)


@pytest.mark.parametrize("part", PARTS)
def test_nothing_that_a_release_offers_is_gone(interfaces, part):
    released, today = (parts[part] for parts in interfaces)
    assert PARTS[part] in released, "interface.py does not understand the code of this release"
    assert sorted(name for name in released - today if REQUIRES not in name) == []


@pytest.mark.parametrize("part", ["commands", "Python names"])
def test_no_released_command_or_function_has_a_new_required_parameter(interfaces, part):
    released, today = (parts[part] for parts in interfaces)
    required = (name for name in today - released if REQUIRES in name)
    assert sorted(name for name in required if name.partition(REQUIRES)[0] in released) == []


def declarations(part: str) -> dict[str, since.Introduced]:
    """What says since when it exists, by its name in an interface."""
    if part == "labels":
        return {label.name: label for group in GROUPS for label in group.labels}
    if part == "kinds of problems":
        return {kind.value: kind for kind in ProblemKind}
    routes = (route.declared for route in own_routes() if route.declared)
    return {re.sub(r"\{\w+\}", "{}", f"{each.method} {each.path}"): each for each in routes}


@pytest.mark.parametrize("part", ["routes", "labels", "kinds of problems"])
def test_each_declared_since_matches_the_first_release_that_has_the_feature(
    interfaces, part, request
):
    level = FORMATS[request.node.callspec.params["interfaces"]]
    released = interfaces[0][part]
    wrong = {
        name: declared.since
        for name, declared in declarations(part).items()
        if since.knows(level, declared) != (name in released)
    }
    assert wrong == {}


def test_each_release_and_the_coming_one_are_listed_with_a_format_of_their_own():
    versions = {version_of(commit): level for commit, level in FORMATS.items()}
    versions[__version__] = since.NEWEST_FORMAT
    releases = {version.rpartition(".")[0]: level for version, level in versions.items()}
    assert releases == since.FORMATS
    assert len(set(releases.values())) == len(releases)
