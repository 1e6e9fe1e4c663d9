"""Our own workflows for GitHub Actions, and the example for users, are valid."""

import subprocess
from pathlib import Path

import pytest

from tests.needs import needs

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/github-actions/deploy.yml"
WORKFLOWS = [EXAMPLE, *sorted(ROOT.glob(".github/workflows/*.yml"))]


@needs("actionlint")
@pytest.mark.parametrize("path", WORKFLOWS, ids=lambda path: path.name)
def test_actionlint_accepts_the_workflow(path):
    subprocess.run(["actionlint", path], check=True)
