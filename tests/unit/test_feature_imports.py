"""The core imports no more of the optional features than it does today (docs/architecture.md).

``feature_imports.txt`` lists today's imports. Lines may be deleted from it, and none added.
"""

import re
from pathlib import Path
from typing import Final

import grimp
import pytest

ROOT: Final = Path(__file__).parents[2]
LISTED: Final = Path(__file__).with_name("feature_imports.txt")

#: These decide whether and where a task runs or stops, so they count as core.
ORCHESTRATION: Final = {
    "access",
    "budgets",
    "encryption",
    "placement",
    "pressure",
    "sidecars",
    "volumes",
}

#: Modules whose job is to name all features, packages that show all of them, the import of a
#: Compose project, which deploys a stack with its images, and the setup that restores them all.
MAY_IMPORT_ANY: Final = (
    "swarmlet.api.routes.admission",
    "swarmlet.api.routes.table",
    "swarmlet.cli.common.completion",
    "swarmlet.cli.machines.restore",
    "swarmlet.cli.machines.restore_ending",
    "swarmlet.cli.machines.setup",
    "swarmlet.cli.swarm_import.project_definition",
    "swarmlet.cli.swarm_import.project_ending",
    "swarmlet.cli.swarm_import.project_images",
    "swarmlet.cli.swarm_import.project_paths",
    "swarmlet.cli.swarm_import.project_takeover",
    "swarmlet.cli.system.support_bundle",
    "swarmlet.control.access.labels",
    "swarmlet.control.admission",
    "swarmlet.control.service_notes",
    "swarmlet.display",
    "swarmlet.features.all",
    "swarmlet.features.leader_tasks",
    "swarmlet.model.newer_settings",
    "swarmlet.model.service_guards",
    "swarmlet.model.service_labels",
    "swarmlet.state.commands",
    "swarmlet.state.formats",
    "swarmlet.state.fsm",
    "swarmlet.state.store",
    "swarmlet.tui",
)

#: Modules that have the name of a feature, and are no part of it.
NAMESAKES: Final = {
    "swarmlet.api.routes.images",
    "swarmlet.cli.swarm_import.images",
    "swarmlet.model.api.work",  # the notion of long work, which all features share
    "swarmlet.playground.images",
    "swarmlet.stack.problems",
}


def documented_features() -> set[str]:
    """The names in the table of features."""
    page = (ROOT / "docs/architecture.md").read_text()
    section = page.partition("## The core and the features")[2].partition("\n#")[0]
    return set(re.findall(r"\| `(\w+)` (?=\|)", section))


OPTIONAL: Final = documented_features() - ORCHESTRATION


def optional_features_of(module: str) -> set[str]:
    """The optional features that a module belongs to, by its path. Empty for the core."""
    if module in NAMESAKES:
        return set()
    if module.startswith("swarmlet.cli.compose."):  # the commands of stacks, in Compose's words
        return {"stacks"}
    if module.startswith(("swarmlet.model.stack_planning.", "swarmlet.model.api.wanted_stacks")):
        return {"stacks"}
    if module in {"swarmlet.model.api.stack_rehearsals", "swarmlet.state.stack_histories"}:
        return {"stacks"}
    if module.startswith("swarmlet.features.encryption."):  # only turns it on and off
        return {"encryption"}
    return OPTIONAL & set(module.split("."))


def imports_of_features(graph: grimp.ImportGraph) -> set[str]:
    """A line ``module -> feature`` for each optional feature that a module of the core imports."""
    lines = set()
    for module in graph.modules:
        may_import_any = any(f"{module}.".startswith(f"{name}.") for name in MAY_IMPORT_ANY)
        if may_import_any or optional_features_of(module):
            continue
        for imported in graph.find_modules_directly_imported_by(module):
            for feature in optional_features_of(imported):
                lines.add(f"{module.removeprefix('swarmlet.')} -> {feature}")
    return lines


@pytest.fixture(scope="module")
def present() -> set[str]:
    return imports_of_features(grimp.build_graph("swarmlet", cache_dir=None))


@pytest.fixture
def listed() -> set[str]:
    return {line for line in LISTED.read_text().splitlines() if not line.startswith("#")}


def test_the_core_imports_no_feature_beyond_the_listed_exceptions(present, listed):
    assert sorted(present - listed) == [], "move this code into the feature (docs/architecture.md)"


def test_the_list_of_allowed_imports_has_no_import_that_no_longer_exists(present, listed):
    assert sorted(listed - present) == [], f"delete these lines from {LISTED.name}"


def test_each_folder_of_features_is_in_the_table_of_features():
    """Otherwise a new feature would count as core, and could be imported anywhere."""
    folders = {path.parent.name for path in ROOT.glob("swarmlet/features/*/__init__.py")}
    assert "https" in folders
    assert folders | ORCHESTRATION <= documented_features()


@pytest.mark.parametrize(
    ("importer", "imported", "found"),
    [
        ("control.restart", "model.https.routes", {"control.restart -> https"}),
        ("control.volumes.planner", "model.web", {"control.volumes.planner -> web"}),
        ("control.restart", "control.budgets", set()),
        ("control.service_notes", "model.https.routes", set()),
        ("control.https.requests", "model.problems", set()),
    ],
)
def test_the_import_check_reports_only_imports_of_optional_features_by_the_core(
    importer, imported, found
):
    graph = grimp.ImportGraph()
    graph.add_import(importer=f"swarmlet.{importer}", imported=f"swarmlet.{imported}")
    assert imports_of_features(graph) == found
