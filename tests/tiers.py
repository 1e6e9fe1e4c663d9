"""A pytest plugin that divides the tests into three tiers, by what they need.

scripts/test chooses with ``--tier``. Without that option, pytest runs whatever it is given.
"""

from functools import cache
from pathlib import Path

from tests.skips import describe_skips

TESTS = Path(__file__).parent

#: Every test in these folders needs root, so none of them is in the first tier.
REAL_FOLDERS = ("e2e", "docker", "netns")

#: The part of the first tier that ``--quick`` runs.
QUICK_FOLDERS = ("unit", "golden", "property")

#: The part of the first tier that ``--release`` repeats, with more seeds.
SEEDED_FOLDERS = ("sim/stories", "property")

#: What each tier has, and the command that runs it.
TIERS = {
    "first": ("the tests that need only Python", "./scripts/test"),
    "real": ("real engines, networks and other programs", "sudo ./scripts/test --real"),
    "release": ("earlier releases, setup over ssh, many seeds", "sudo ./scripts/test --release"),
}


def tier_of(item) -> str:
    """Return the one tier that a test is in."""
    if item.get_closest_marker("release"):
        return "release"
    is_real = item.get_closest_marker("real") or _is_in(item.path, REAL_FOLDERS)
    # --real does not collect a module that only imports its marks, so no tier would run its tests.
    if is_real and _may_have_real_tests(item.path):
        return "real"
    return "first"


def _is_in(path: Path, folders: tuple[str, ...]) -> bool:
    return f"{path}/".startswith(tuple(f"{TESTS}/{folder}/" for folder in folders))


def _is_chosen(item, choice: str) -> bool:
    tier = tier_of(item)
    if tier == "first" and choice == "quick":
        return _is_in(item.path, QUICK_FOLDERS)
    if tier == "first" and choice == "release":
        return _is_in(item.path, SEEDED_FOLDERS)
    return tier == choice


def pytest_addoption(parser):
    parser.addoption("--tier", choices=["quick", *TIERS], help="run only the tests of this tier")


def pytest_ignore_collect(collection_path, config):
    """Spare each process the import of modules in which no test can be chosen."""
    choice = config.option.tier
    if choice in {"quick", "first"} and _is_in(collection_path, REAL_FOLDERS):
        return True
    if not collection_path.match("test_*.py"):
        return None
    if choice == "quick" and not _is_in(collection_path, QUICK_FOLDERS):
        return True
    if choice == "real" and not _may_have_real_tests(collection_path):
        return True
    return None


@cache
def _may_have_real_tests(module: Path) -> bool:
    text = module.read_text(encoding="utf-8")
    return _is_in(module, REAL_FOLDERS) or "needs(" in text or "mark.real" in text


def pytest_collection_modifyitems(config, items):
    if not config.option.tier:
        return
    chosen = []
    others = []
    for item in items:
        if _is_chosen(item, config.option.tier):
            chosen.append(item)
        else:
            others.append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = chosen


def pytest_unconfigure(config):
    """End a run by saying what it left out, so that nobody takes a part for the whole."""
    choice = config.option.tier
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if not choice or not reporter or hasattr(config, "workerinput"):
        return
    left_out = {tier: row for tier, row in TIERS.items() if tier != choice}
    if choice == "quick":
        left_out["first"] = ("the simulation, and the commands in it", "./scripts/test")
    reporter.write_line("This run left out:")
    if config.option.file_or_dir or config.option.keyword or config.option.markexpr:
        reporter.write_line("  the tests of this tier that your paths, -k or -m do not select")
    for what, command in left_out.values():
        reporter.write_line(f"  {what:<46}{command}")
    for line in describe_skips(reporter.stats.get("skipped", [])):
        reporter.write_line(f"  {line}")
