"""Where each way to call Docker leads under ``swarmlet as-docker``."""

import subprocess
import sys
from pathlib import Path

import pytest
from swarmlet.cli import docker_stand_ins

SHOWN = "$DOCKER_HOST$DOCKER_CONTEXT$SWARMLET_AS_DOCKER"
BY_SWARMLET = "python [desktop1] -P -m swarmlet compose build"
AT_CLUSTER = "docker [unix:///relay] run -v data:/d"


@pytest.mark.parametrize(
    ("line", "called"),
    [
        ("docker compose build", BY_SWARMLET),
        ("docker -l error --config=c -D compose build", BY_SWARMLET),
        ("docker -l error run compose", "docker [unix:///relay] -l error run compose"),
        ("docker-compose build", BY_SWARMLET),
        ("sudo -E A=1 docker compose build", BY_SWARMLET),
        ("docker image pull app >/dev/null; read l <'stand ins/pulls'; echo $l", "app"),
        ("docker run -v data:/d", AT_CLUSTER),
        ("./docker run -v data:/d", AT_CLUSTER),
        ("unset DOCKER_HOST; DOCKER_CONTEXT=desktop docker run -v data:/d", AT_CLUSTER),
        ("sudo /usr/bin/docker run -v data:/d", AT_CLUSTER),
        ("sudo -u app docker run -v data:/d || echo refused", "refused"),
        ("sudo -u app mkdir data", "sudo [unix:///relay] -u app mkdir data"),
    ],
)
def test_under_as_docker_only_swarmlet_itself_gets_the_users_original_docker_settings(
    tmp_path, monkeypatch, line, called
):
    for name in ("docker", "python", "sudo", "id"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "{name} [{SHOWN}] $*"')
        (tmp_path / name).chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    folder = tmp_path / "stand ins"
    folder.mkdir()
    outer = {"PATH": str(tmp_path), "DOCKER_CONTEXT": "desktop"}
    inner = docker_stand_ins.install(folder, Path("/relay"), outer, "id")
    output = subprocess.check_output(["/bin/sh", "-c", line], env=inner, cwd=tmp_path, text=True)
    assert output.strip() == called


@pytest.mark.parametrize(
    ("line", "is_seen"), [("mv data old", True), ("rm -fr data", True), ("rm -f lock", False)]
)
def test_the_stand_ins_for_mv_and_rm_call_swarmlet_before_a_folder_is_moved_or_removed(
    tmp_path, monkeypatch, line, is_seen
):
    for name in ("python", "mv", "rm"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "{name} $*"')
        (tmp_path / name).chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    folder = tmp_path / "stand ins"
    folder.mkdir()
    inner = docker_stand_ins.install(folder, Path("/relay"), {"PATH": str(tmp_path)}, "id")
    *before, last = subprocess.check_output(
        ["/bin/sh", "-c", line], env=inner, text=True
    ).splitlines()
    assert last == line
    assert [each.endswith(line) for each in before] == ([True] if is_seen else [])
