"""Runs the generator on a copy of the manual."""

import shutil
import subprocess
import sys
from pathlib import Path

import yaml
from scripts.manual_site.navigation import read_navigation
from scripts.manual_site.pages import copy_pages
from scripts.manual_site.search import index_site

HERE = Path(__file__).parent


def build_site(checkout: Path, workspace: Path) -> Path:
    """Build a checkout's manual in a folder that is emptied first. Return the site's folder."""
    if workspace.exists():
        shutil.rmtree(workspace)
    copy_pages(checkout, workspace / "docs")
    shutil.copytree(HERE / "theme", workspace / "theme")

    settings = yaml.safe_load((HERE / "settings.yml").read_text())
    settings["nav"] = read_navigation((workspace / "docs/contents.md").read_text())
    (workspace / "mkdocs.yml").write_text(yaml.safe_dump(settings))

    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    if subprocess.run(command, cwd=workspace, check=False).returncode != 0:
        sys.exit("error: the site was not built. Correct the pages in docs/ that are named above.")
    index_site(workspace / "site", workspace / "sections")
    return workspace / "site"
