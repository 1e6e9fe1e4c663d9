"""Tasks get their slice only from an engine that systemd serves, and that has no other."""

import os
from unittest import mock

import pytest
from swarmlet.engine.core.dialect import EngineDialect
from swarmlet.engine.task_slice import TaskSlice, declared_parent
from swarmlet.runtime import systemd

SYSTEMD = {"CgroupDriver": "systemd"}


@pytest.mark.parametrize(
    ("info", "is_installed", "declared", "parent"),
    [
        (SYSTEMD, True, "", "swarmlet.slice"),
        (SYSTEMD, False, "", None),
        (SYSTEMD, True, "own.slice", None),
        (SYSTEMD | {"SecurityOptions": ["name=rootless"]}, True, "", None),
        ({"CgroupDriver": "cgroupfs"}, True, "", None),
        ({"CgroupDriver": "none"}, True, "", None),
    ],
)
async def test_the_slice_is_named_only_where_it_is_safe(
    tmp_path, monkeypatch, info, is_installed, declared, parent
):
    monkeypatch.setattr(systemd, "TASK_SLICE", tmp_path / "swarmlet.slice")
    monkeypatch.setattr("swarmlet.engine.task_slice.declared_parent", lambda _: declared)
    if is_installed:
        systemd.TASK_SLICE.touch()
    engine = mock.AsyncMock()
    engine.info.return_value = info
    engine.dialect.return_value = EngineDialect()
    engine.pid.return_value = os.getpid()
    body = {"HostConfig": {}}
    await TaskSlice(engine).add_to(body, "first")
    assert body["HostConfig"].get("CgroupParent") == parent


@pytest.mark.parametrize(
    ("words", "parent"),
    [
        ("-H fd://", ""),
        ("--cgroup-parent=a.slice", "a.slice"),
        ("--cgroup-parent a.slice", "a.slice"),
        ("--config-file /own.json", "b.slice"),
        ("--config-file=/empty.json", ""),
    ],
)
def test_dockers_own_parent_is_read_from_its_options_and_its_file(tmp_path, words, parent):
    (tmp_path / "cmdline").write_text("\0".join(["dockerd", *words.split(), ""]))
    (tmp_path / "root").mkdir()
    (tmp_path / "root/own.json").write_text('{"cgroup-parent": "b.slice"}')
    (tmp_path / "root/empty.json").touch()
    assert declared_parent(tmp_path) == parent
