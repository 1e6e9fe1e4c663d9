"""The steps of the example workflow install swarmlet from a wheel, and deploy each push.

The cluster is prepared by the commands of docs/pipelines.md. pipx needs a package index.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

pytestmark = [pytest.mark.release]

HOSTS = (1, 0)

CHECKOUT = Path(__file__).parents[2]
WORKFLOW = CHECKOUT / "examples/github-actions/deploy.yml"

COMPOSE = """
services:
  web:
    build: .
    command: sh -c 'grep -v broken /version && exec sleep 3600'
    restart: always
    stop_grace_period: 0s
    healthcheck: {test: grep -v broken /version, interval: 1s}
"""


@pytest.fixture
def wheel(tmp_path):
    """A wheel of this code. It is built from a copy, because a build leaves files behind."""
    source = tmp_path / "source"
    compiled = shutil.ignore_patterns("__pycache__")
    shutil.copytree(CHECKOUT / "swarmlet", source / "swarmlet", ignore=compiled)
    for name in ("pyproject.toml", "setup.py", "README.md"):
        shutil.copy(CHECKOUT / name, source)
    command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", tmp_path, source]
    subprocess.run(command, check=True)
    [path] = tmp_path.glob("*.whl")
    return path


@pytest.fixture
def credential(hosts):
    page = (CHECKOUT / "docs/pipelines.md").read_text()
    grant, create = re.findall(r"^\$ swarmlet (.*)", page, re.MULTILINE)[:2]
    hosts.swarmlet("m1", *shlex.split(grant))
    return hosts.swarmlet("m1", *shlex.split(create)).stdout.strip()


@pytest.fixture
def repository(tmp_path):
    folder = tmp_path / "application"
    subprocess.run(["git", "init", folder], check=True)
    (folder / "compose.yml").write_text(COMPOSE)
    (folder / "Dockerfile").write_text("FROM busybox:lab\nCOPY version /version\n")
    return folder


@pytest.fixture
def run_step(hosts, wheel, credential, repository, tmp_path):
    """Runs a step as GitHub does, with pipx and Docker at hand, and returns its exit status."""
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "pipx").symlink_to(Path(sys.executable).with_name("pipx"))
    runner = os.environ | {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "PIPX_HOME": str(tmp_path / "pipx"),
        "PIPX_MAN_DIR": str(tmp_path / "man"),
        "PIPX_BIN_DIR": str(programs),
        "PIP_COMPILE": "false",  # the commands import only a small part of the libraries
        "DOCKER_HOST": f"unix://{hosts.playground.layout.host('m1').engine_socket}",
        "GITHUB_ACTOR": "octavia",
    }
    for name in ("SWARMLET_HOST", "SWARMLET_CONTEXT", "PYTHONPATH", "GIT_AUTHOR_NAME"):
        runner.pop(name, None)
    values = {
        "${{ vars.SWARMLET_SOURCE }}": str(wheel),
        "${{ secrets.SWARMLET_CREDENTIAL }}": credential,
    }

    def run(step):
        variables = {name: values[expression] for name, expression in step["env"].items()}
        done = subprocess.run(
            ["bash", "-e", "-c", step["run"]],
            cwd=repository,
            env=runner | variables,
            stdin=subprocess.DEVNULL,
            check=False,
        )
        return done.returncode

    return run


def commit(repository: Path, version: str) -> str:
    """Commit a version of the application, and return the commit's short hash."""
    (repository / "version").write_text(version)
    git = ["git", "-C", repository, "-c", "user.name=a", "-c", "user.email=a@example.com"]
    subprocess.run([*git, "add", "."], check=True)
    subprocess.run([*git, "commit", "-m", version], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:7]


def test_each_push_is_deployed_and_a_broken_one_fails_the_workflow(
    hosts, repository, run_step, tmp_path
):
    _checkout, install, deploy = yaml.safe_load(WORKFLOW.read_text())["jobs"]["deploy"]["steps"]
    assert run_step(install) == 0
    assert (tmp_path / "bin/swarmlet").exists()

    for version in ("first", "second"):
        pushed = commit(repository, version)
        assert run_step(deploy) == 0
        assert hosts.swarmlet("m1", "exec", "shop_web", "cat", "/version").stdout == version
        history = hosts.swarmlet("m1", "stack", "history", "shop").stdout
        assert pushed in history
        assert "octavia" in history

    commit(repository, "broken")
    assert run_step(deploy) == 9
