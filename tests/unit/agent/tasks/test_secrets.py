"""Files of secrets and configs for containers: in memory, shared, and gone in time."""

import os
import stat
import tempfile
from pathlib import Path

import pytest
import trio
from swarmlet.agent.tasks import secrets
from swarmlet.agent.tasks.secrets import FileMount, PayloadStore
from swarmlet.errors import PreparationFailed
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import ConfigReference, FileTarget, Platform, SecretReference
from swarmlet.model.template_expansion import TemplateContext
from swarmlet.rpc.core.messages import Assignment, Payloads

from tests.fakes.fake_engine import FakeEngine
from tests.needs import needs
from tests.rig import running, task, wanting
from tests.waiting import eventually

pytestmark = needs("root")  # it sets file owners

DATA = {"s1": b"secret one", "s2": b"secret two", "c1": b"config one"}


def secret(ident: str, name: str, *, uid: str = "0", mode: int = 0o444) -> SecretReference:
    target = FileTarget(name=name, uid=uid, gid="0", mode=mode)
    return SecretReference(file=target, secret_id=ident, secret_name=f"name-{ident}")


def config(ident: str, name: str) -> ConfigReference:
    target = FileTarget(name=name, uid="0", gid="0", mode=0o444)
    return ConfigReference(file=target, config_id=ident, config_name=f"name-{ident}")


@pytest.fixture
def files_dir():
    """A directory that is in memory on every Linux."""
    with tempfile.TemporaryDirectory(prefix="swlt-", dir="/dev/shm") as path:
        yield Path(path) / "files"


@pytest.fixture
def files(files_dir):
    files = PayloadStore(files_dir)
    files.update(Payloads(data=DATA))
    return files


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def inode_of(path: str) -> int:
    return Path(path).stat().st_ino


def exists(path: Path) -> bool:
    return path.exists()


async def no_context(task: Assignment) -> TemplateContext:
    raise AssertionError(f"nothing of {task.name} is a template")


async def prepare(files: PayloadStore, assignment: Assignment) -> list[FileMount]:
    return await files.prepare(assignment, no_context)


def list_files(files_dir: Path) -> list[str]:
    return sorted(str(p.relative_to(files_dir)) for p in files_dir.rglob("*") if p.is_file())


async def test_secret_and_config_files_have_the_requested_owner_mode_and_path(files, files_dir):
    assignment = task(
        secrets=(
            secret("s1", "plain"),
            secret("s1", "/etc/mine", uid="1000", mode=0o100400),
            secret("s2", "sub/../two", mode=0o7640),
        ),
        configs=(config("c1", "app.conf"), config("c1", "/etc/app/app.conf")),
    )
    mounted = {mount.target: Path(mount.source) for mount in await prepare(files, assignment)}
    assert list(mounted) == [
        "/run/secrets/plain",
        "/etc/mine",
        "/run/secrets/two",
        "/app.conf",
        "/etc/app/app.conf",
    ]
    assert {path.read_bytes() for path in mounted.values()} == set(DATA.values())
    status = [mounted[target].stat() for target in ("/etc/mine", "/run/secrets/two")]
    assert [(s.st_uid, stat.S_IMODE(s.st_mode)) for s in status] == [(1000, 0o400), (0, 0o640)]
    assert mounted["/app.conf"] == mounted["/etc/app/app.conf"]
    assert mode_of(files_dir) == 0o700
    assert await prepare(files, assignment) == [*await prepare(files, assignment)]  # idempotent


async def test_tasks_with_the_same_secret_share_one_file_through_hard_links(files, files_dir):
    tasks = [task(secrets=(secret("s1", f"as-{n}"),)) for n in range(100)]
    inodes = {
        inode_of(mounted.source)
        for assignment in tasks
        for mounted in await prepare(files, assignment)
    }
    assert len(inodes) == 1
    for assignment in tasks[1:]:
        files.release(assignment.task_id)
    assert len(list_files(files_dir)) == 2  # one task's link, and the shared file
    files.release(tasks[0].task_id)
    assert list_files(files_dir) == []


async def test_a_withdrawn_secret_cannot_be_prepared_any_more(files):
    files.update(Payloads(gone=("s1",)))
    with pytest.raises(PreparationFailed, match=r"not found: secret name-s1$"):
        await prepare(files, task(secrets=(secret("s1", "a"), secret("s2", "b"))))
    files.retain(["c1"])
    with pytest.raises(PreparationFailed, match="not found: secret name-s1, secret name-s2"):
        await prepare(files, task(secrets=(secret("s2", "b"), secret("s1", "a"))))
    await prepare(files, task(configs=(config("c1", "a"),)))


async def test_existing_secret_files_are_enough_after_a_daemon_restart(files, files_dir):
    """The daemon has no data until a manager answers, but a container may need a restart."""
    assignment, other = task(secrets=(secret("s1", "a"),)), task(secrets=(secret("s1", "a"),))
    await prepare(files, assignment)
    again = PayloadStore(files_dir)
    again.prune([assignment.task_id])
    assert not again.awaits_payloads(assignment)
    assert len(await prepare(again, assignment)) == 1
    assert again.awaits_payloads(other)
    again.retain([])
    assert not again.awaits_payloads(other)  # nothing more will come


async def test_prune_removes_secret_files_left_by_an_interrupted_step(files, files_dir):
    assignment, other = task(secrets=(secret("s1", "a"),)), task(secrets=(secret("s2", "a"),))
    await prepare(files, assignment)
    await prepare(files, other)
    (files_dir / "shared" / "half").write_bytes(b"secret")
    (files_dir / assignment.task_id / "s1.0.0.444").unlink()
    PayloadStore(files_dir).prune([other.task_id])
    assert list_files(files_dir) == [f"{other.task_id}/s2.0.0.444", "shared/s2.0.0.444"]
    await prepare(files, assignment)  # the directory may be half gone
    PayloadStore(files_dir).prune([])
    assert list_files(files_dir) == []


async def test_a_leaving_node_deletes_all_secret_files_and_data(files, files_dir):
    assignment = task(secrets=(secret("s1", "a"),))
    await prepare(files, assignment)
    await files.clear()
    assert not exists(files_dir)
    with pytest.raises(PreparationFailed, match="not found"):
        await prepare(files, assignment)
    await files.clear()


async def test_a_full_file_system_fails_the_preparation_with_its_reason(files, monkeypatch):
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fchown", full)
    with pytest.raises(PreparationFailed, match=r"cannot be written to .*: No space left"):
        await prepare(files, task(secrets=(secret("s1", "a"),)))


async def test_a_tmpfs_is_mounted_on_the_secrets_directory_if_it_is_on_a_disk(tmp_path):
    files_dir = tmp_path / "files"
    await secrets.ensure_tmpfs(files_dir)
    (files_dir / "a").write_bytes(b"x")
    await secrets.ensure_tmpfs(files_dir)
    seen = [
        secrets.is_in_memory(files_dir),
        files_dir.is_mount(),
        sorted(p.name for p in files_dir.iterdir()),
    ]
    await secrets.remove_tmpfs(files_dir)
    assert seen == [True, not secrets.is_in_memory(tmp_path), ["a"]]
    assert not exists(files_dir)


async def test_a_secrets_directory_that_cannot_be_created_fails_the_preparation(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(PreparationFailed, match="cannot be made: "):
        await secrets.ensure_tmpfs(tmp_path / "file" / "files")


# --- templates ----------------------------------------------------------------------------------

TEMPLATE = b"""\
{{- if eq .Node.Hostname "h1" -}}
url = http://{{ .Service.Name }}.{{.Task.Slot}}/{{ env "PATH_TO" }}{{ env "NONE" }}
{{- end }}
key = {{ secret "key" }}, {{ config "raw" }}
"""


async def template_context(task: Assignment) -> TemplateContext:
    return TemplateContext(
        service_id=task.service_id,
        service_name=task.service_name,
        labels={},
        node_id=task.node_id,
        hostname="h1",
        platform=Platform(),
        task_id=task.task_id,
        task_name=task.name,
        slot=task.slot,
    )


async def test_a_template_is_filled_in_for_each_task(files_dir):
    files = PayloadStore(files_dir)
    files.update(Payloads(data={"t": TEMPLATE, **DATA, "c1": b"\xff{{"}, templates=("t",)))
    for slot in (1, 2):
        assignment = task(
            slot=slot,
            env=("PATH_TO=a=b", "PATH_TO=later", "BARE"),
            secrets=(secret("s1", "key"),),
            configs=(config("t", "app"), config("c1", "raw")),
        )
        _, filled, raw = await files.prepare(assignment, template_context)
        assert Path(filled.source).read_bytes() == (  # noqa: ASYNC240 - a test may wait
            b"url = http://web.%d/a=b\nkey = secret one, \xff{{\n" % slot
        )
        assert Path(raw.source).read_bytes() == b"\xff{{"  # noqa: ASYNC240
        assert mode_of(Path(filled.source)) == 0o444
    assert len([name for name in list_files(files_dir) if "/t." in name]) == 2
    assert not [name for name in list_files(files_dir) if name.startswith("shared/t.")]
    files.prune([])
    assert list_files(files_dir) == []


async def test_a_template_that_names_a_missing_secret_fails_with_its_position(files_dir):
    files = PayloadStore(files_dir)
    files.update(Payloads(data={"t": b'a\n {{ secret "x" }}', **DATA}, templates=("t",)))
    assignment = task(secrets=(secret("s1", "key"),), configs=(config("t", "app"),))
    with pytest.raises(PreparationFailed) as refusal:
        await files.prepare(assignment, template_context)
    assert refusal.value.message == (
        "config name-t: template, line 2, column 5: the task has no secret with this target"
    )
    assert not [name for name in list_files(files_dir) if assignment.task_id in name]


# --- a worker -----------------------------------------------------------------------------------


@pytest.fixture
async def rig(fake, directory, files):
    async with running(fake.socket_path, directory / "state", files=files, full=False) as rig:
        yield rig


def binds(fake: FakeEngine, assignment: Assignment) -> list[tuple[str, str, bool]]:
    body = fake.of(assignment.task_id)
    return [(m["Source"], m["Target"], m["ReadOnly"]) for m in body["HostConfig"]["Mounts"]]


async def test_a_container_gets_its_files_and_loses_them_with_the_task(rig, fake, files_dir):
    rig.assign(full=True, payloads=tuple(DATA))
    assignment = task(secrets=(secret("s1", "a"),), configs=(config("c1", "b"),))
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    own = files_dir / assignment.task_id
    assert binds(fake, assignment) == [
        (f"{own}/s1.0.0.444", "/run/secrets/a", True),
        (f"{own}/c1.0.0.444", "/b", True),
    ]
    rig.assign(wanting(assignment, TaskState.SHUTDOWN))
    await rig.until(assignment, TaskState.SHUTDOWN)
    assert list_files(files_dir) == []


async def test_a_task_that_fails_leaves_no_file(rig, fake, files_dir):
    rig.assign(full=True, payloads=tuple(DATA))
    assignment = task(secrets=(secret("s1", "a"),))
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    assert list_files(files_dir)
    fake.end(rig.container_id(assignment), 3)
    await rig.until(assignment, TaskState.FAILED)
    assert list_files(files_dir) == []


async def test_a_task_with_a_missing_secret_is_rejected(rig):
    rig.assign(full=True, payloads=("s1",))
    assignment = task(secrets=(secret("s2", "a"),))
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.REJECTED)
    assert status.err == "not found: secret name-s2"


async def test_without_managers_a_task_waits_for_its_secret(fake, directory, files_dir):
    """After a boot without managers, only the tasks without secrets start."""
    plain, with_secret = task(), task(secrets=(secret("s1", "a"),))
    empty = PayloadStore(files_dir)
    async with running(fake.socket_path, directory / "state", files=empty, full=False) as rig:
        rig.assign(plain, with_secret)
    async with running(
        fake.socket_path,
        directory / "state",
        files=PayloadStore(files_dir),
        full=False,
        alone_after=0.05,
    ) as rig:
        await rig.until(plain, TaskState.RUNNING)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert rig.status(with_secret.task_id) is not None
        assert TaskState.READY not in rig.states(with_secret.task_id)
        rig.worker.update_payloads(Payloads(data=DATA))
        rig.assign(plain, with_secret, full=True, payloads=tuple(DATA))
        await rig.until(with_secret, TaskState.RUNNING)


async def test_a_starting_worker_removes_the_secret_files_of_unknown_tasks(
    fake, directory, files, files_dir
):
    stray = task(secrets=(secret("s1", "a"),))
    await prepare(files, stray)
    async with running(
        fake.socket_path, directory / "state", files=PayloadStore(files_dir), full=False
    ):
        await eventually(
            lambda: not list_files(files_dir), what="nothing of a task that nobody knows"
        )
