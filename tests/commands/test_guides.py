"""The worked examples of the guides run as they stand on the page, and print what it shows.

docs/CONTRIBUTING.md says how a page marks them.
"""

import re
import shlex
from pathlib import Path

import pytest

from tests.commands.polls import polls_each_second  # noqa: F401 - a fixture

DOCS = Path(__file__).parents[2] / "docs"
MARK = "<!-- tested"
BLOCK = re.compile(
    rf"^{MARK}(?:: status (\d+))? -->\n```(\w+)\n(.*?)^```", re.DOTALL | re.MULTILINE
)
GUIDES = [page for page in sorted(DOCS.glob("*.md")) if f"\n{MARK}" in page.read_text()]

#: The guides that need the worker n2 beside the manager n1.
WITH_WORKER = {"volumes.md", "placement.md"}

#: What the containers of each image do on a simulated machine.
IMAGES = {
    "nginx:1.29": "serves",
    "nginx/nginx-prometheus-exporter:1.4": "serves",
    "redis:8": "writes",
    "shop:1": "serves",
    "shop:2": "serves",
    "shop:broken": "crashes",
    "shop-tools:1": "completes",
}

#: What differs from run to run, and so is not compared.
VARYING = {
    "AGE": r"(\d+|[Aa]bout an?|[Ll]ess than an?) (second|minute|hour|year)s?",
    "TIME": r"\d{4}-\d\d-\d\d( [\d:]{5,8})?|\d{8}-\d{6}",
    "AMOUNT": r"\b[\d.]+ ?(s|B|KiB)\b",
    "ID": r"\b([0-9a-f]{8,12}|[0-9a-z]{12}|[0-9a-z]{25,})\b",
    "ACCOUNT": r"(?<= as )(root|somebody)",
}


def comparable(text: str) -> str:
    for name, pattern in VARYING.items():
        text = re.sub(pattern, name, text)
    return "".join(" ".join(line.split()) + "\n" for line in text.splitlines())


def matches(shown: str, printed: str) -> bool:
    """Whether the page shows this output. A line "…" stands for any number of lines."""
    pattern = re.escape(comparable(shown))
    pattern = pattern.replace(re.escape("…\n"), r"(.*\n)*")
    return re.fullmatch(pattern, comparable(printed)) is not None


def prepare(cluster) -> None:
    for image, program in IMAGES.items():
        digest = cluster.world.registry.push(image).partition("@")[2]
        for machine in cluster.machines.values():
            machine.engine.programs[digest] = program
    if "n2" in cluster.machines:
        # Between two empty nodes, chance would decide where a page's first task runs.
        cluster.ok("service", "create", "-d", "--constraint=node.hostname==n1", "serves:1")


def run_line(cluster, line: str):
    """Run a line such as ``TAG=2 swarmlet compose up -d``, a moment after the line before."""
    words = shlex.split(line, comments=True)
    start = words.index("swarmlet")
    variables = dict(word.split("=", 1) for word in words[:start])
    cluster.sleep(3)
    return cluster.run(*words[start + 1 :], env={"USER": "ann"} | variables, one_stream=True)


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.name)
def test_the_examples_of_a_guide_print_what_it_shows(page, make_cluster, tmp_path, monkeypatch):
    blocks = BLOCK.findall(page.read_text())
    assert len(blocks) == page.read_text().count(MARK), "a mark is misspelt, or has no block"
    cluster = make_cluster(workers=int(page.name in WITH_WORKER))
    prepare(cluster)
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")

    outdated = []
    for status, language, text in blocks:
        if language != "console":
            Path(text.splitlines()[0].removeprefix("# ")).write_text(text)
            continue
        for step in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
            line, _, shown = step.partition("\n")
            result = run_line(cluster, line)
            if result.status != int(status or 0) or not matches(shown or "…", result.out):
                outdated.append(f"$ {line}\n{result.out}(status {result.status})")
    if outdated:
        pytest.fail("\n".join([f"{page.name} does not show this:", *outdated]), pytrace=False)


@pytest.mark.parametrize(
    ("shown", "is_right"),
    [
        ("web  2/2  5 minutes ago\ndb 1/1", True),
        ("…\ndb 1/1\n…", True),
        ("db 1/1", False),
        ("web 1/2 3 seconds ago\n…", False),
        ("…\ndb 1/1\nready", False),
    ],
)
def test_shown_output_may_differ_only_in_what_varies_or_is_marked_as_left_out(shown, is_right):
    assert matches(shown, "web 2/2 3 seconds ago\ndb 1/1\n") == is_right
