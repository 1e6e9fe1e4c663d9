"""Provides the secrets and configs from managers to containers, as files in memory.

Nothing is written to disk. The data stays in memory until managers withdraw it; the files are on a
tmpfs, so they survive a restart of the daemon. Tasks that use a file with the same owner and mode
share it through hard links::

    shared/IDENTIFIER.UID.GID.MODE     removed with the last link to it
    TASK/IDENTIFIER.UID.GID.MODE       mounted into the task's container

A file that is rendered from a template is not shared.

A container keeps its mounted files without the links, so the links are removed as soon as the task
can no longer start a container.
"""

import os
import shutil
import subprocess
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.agent.tasks.mount_folders import MountFolders
from swarmlet.errors import PreparationFailed
from swarmlet.model import templates
from swarmlet.model.file_archives import read_archive
from swarmlet.model.secret_files import ContainerFile, files_of
from swarmlet.model.template_expansion import TemplateContext, render_file
from swarmlet.rpc.core.messages import Assignment, Payloads

_SHARED: Final = "shared"

#: Bytes. A larger file is no password, and unpacking it at each failed check would stall the node.
_LARGEST_MASKED: Final = 64 << 10


class FileMount(NamedTuple):
    source: str
    target: str


class PayloadStore:
    """Holds the data of secrets and configs, and writes their files below ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._shared_dir = directory / _SHARED
        #: What is unpacked from a task's files lives as long as they do.
        self.mount_folders = MountFolders(directory.with_suffix(".mounts"))
        self._data: dict[str, bytes] = {}
        self._templates: set[str] = set()
        self._has_payloads = False  # a full assignment has listed this node's payloads

    # --- data -----------------------------------------------------------------------------------

    def update(self, payloads: Payloads) -> None:
        """Add the secrets and configs that a manager sent, and drop those that it withdrew."""
        self._data |= payloads.data
        self._templates |= {*payloads.templates}
        for ident in payloads.gone:
            self._data.pop(ident, None)

    def with_payloads(self, payloads: Payloads) -> "PayloadStore":
        """A copy of this store with only these secrets and configs, for a non-task container."""
        store = PayloadStore(self._directory)
        store.update(payloads)
        return store

    def retain(self, idents: Collection[str]) -> None:
        """Drop the data of all secrets and configs except ``idents``."""
        self._data = {ident: data for ident, data in self._data.items() if ident in idents}
        self._has_payloads = True

    def awaits_payloads(self, task: Assignment) -> bool:
        """Whether a task must wait for managers to send its secrets or configs, as after a boot.

        Data that is still missing after the first full assignment will never arrive.
        """
        return not self._has_payloads and bool(self._missing_files(task))

    def secret_values(self, task: Assignment) -> list[str] | None:
        """The contents of a task's secret files; None if a file is missing."""
        values: list[str] = []
        for file in files_of(task.spec.container):
            if file.kind == "secret":
                try:
                    data = self._link(task, file).read_bytes()
                except OSError:
                    return None
                data = _only_file_in(data) if file.is_archive else data
                values.append(data.decode(errors="replace"))
        return values

    # --- files ----------------------------------------------------------------------------------

    async def prepare(
        self, task: Assignment, context_of: Callable[[Assignment], Awaitable[TemplateContext]]
    ) -> list[FileMount]:
        """Write a task's missing secret and config files, and return the mounts of all.

        Raises PreparationFailed, and the errors of ``context_of``, which is called for templates.
        """
        files = files_of(task.spec.container)
        if not files:
            return []
        context = None
        if any(file.ident in self._templates for file in files):
            context = await context_of(task)
        await ensure_tmpfs(self._directory)
        if missing := self._missing_files(task):
            names = ", ".join(sorted({f"{file.kind} {file.name}" for file in missing}))
            raise PreparationFailed(f"not found: {names}")
        try:
            self._shared_dir.mkdir(mode=0o700, exist_ok=True)
            (self._directory / task.task_id).mkdir(mode=0o700, exist_ok=True)
            for file in files:
                self._place(task, file, context)
        except OSError as exc:
            self.release(task.task_id)
            raise PreparationFailed(
                f"secrets and configs cannot be written to {self._directory}: {exc.strerror}"
            ) from exc
        return [FileMount(str(self._link(task, file)), file.path) for file in files]

    def release(self, task_id: str) -> None:
        """Remove the files of a task, if it has any."""
        self.mount_folders.release(task_id)
        task_dir = self._directory / task_id
        with suppress(FileNotFoundError):
            for link in list(task_dir.iterdir()):
                link.unlink()
                self._unshare(self._shared_dir / link.name)
            task_dir.rmdir()

    def prune(self, task_ids: Iterable[str]) -> None:
        """Remove the files of all tasks except these; a crash may have left some behind."""
        retained = {*task_ids, _SHARED}
        self.mount_folders.prune(retained)
        with suppress(FileNotFoundError):
            for entry in list(self._directory.iterdir()):
                if entry.name not in retained:
                    self.release(entry.name)
            for file in list(self._shared_dir.iterdir()):
                self._unshare(file)

    async def clear(self) -> None:
        """Delete all data and files, when this node leaves its cluster."""
        self._data = {}
        self._templates = set()
        self._has_payloads = False
        self.mount_folders.prune()
        await remove_tmpfs(self._directory)

    def _missing_files(self, task: Assignment) -> list[ContainerFile]:
        """The files of a task that do not exist and whose data is not in memory."""
        return [
            file
            for file in files_of(task.spec.container)
            if file.ident not in self._data and not self._link(task, file).exists()
        ]

    def _link(self, task: Assignment, file: ContainerFile) -> Path:
        return self._directory / task.task_id / file.key

    def _place(
        self, task: Assignment, file: ContainerFile, context: TemplateContext | None
    ) -> None:
        link = self._link(task, file)
        if link.exists():
            return
        if context is not None and file.ident in self._templates:
            self._write(link, file, self._render(task, file, context))
            return
        shared = self._shared_dir / file.key
        if not shared.exists():
            self._write(shared, file, self._data[file.ident])
        link.hardlink_to(shared)

    def _render(self, task: Assignment, file: ContainerFile, context: TemplateContext) -> bytes:
        """Render a templated secret or config. Raises PreparationFailed."""
        try:
            return render_file(file.ident, self._data, task.spec.container, context)
        except templates.BadTemplate as exc:
            self.release(task.task_id)
            raise PreparationFailed(f"{file.kind} {file.name}: {exc}") from exc

    def _write(self, path: Path, file: ContainerFile, data: bytes) -> None:
        """Write a file atomically; it is never readable by the wrong user."""
        temporary = self._shared_dir / "half"
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "wb") as output:
            output.write(data)
            os.fchown(output.fileno(), file.uid, file.gid)
            os.fchmod(output.fileno(), file.mode)
        temporary.rename(path)

    def _unshare(self, shared: Path) -> None:
        with suppress(FileNotFoundError):
            if shared.stat().st_nlink == 1:
                shared.unlink()


def _only_file_in(archive: bytes) -> bytes:
    """The content of an archive that holds a single file; empty for a folder or a large file."""
    with suppress(ValueError):
        if len(archive) <= _LARGEST_MASKED:
            top = read_archive(archive)[0]
            return top.data if len(top.data) <= _LARGEST_MASKED else b""
    return b""


# A directory whose files are only in memory. A tmpfs is mounted unless it is already on one.

#: File systems that have no disk.
_IN_MEMORY: Final = frozenset({"tmpfs", "ramfs"})

_MOUNT: Final = ("mount", "-t", "tmpfs", "-o", "nodev,nosuid,noexec,mode=0700", "tmpfs")


def is_in_memory(path: Path) -> bool:
    """Whether an existing path is on a file system in memory (tmpfs or ramfs)."""
    device = path.stat().st_dev
    device_number = f"{os.major(device)}:{os.minor(device)}"
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields, _, rest = line.partition(" - ")
        if fields.split()[2] == device_number:
            return rest.split()[0] in _IN_MEMORY
    return False


async def ensure_tmpfs(directory: Path) -> None:
    """Create a root-only directory on a tmpfs, mounted if needed. Raises PreparationFailed."""
    try:
        if not _ensure_memory_dir(directory):
            await trio.run_process([*_MOUNT, str(directory)], capture_stderr=True)
    except subprocess.CalledProcessError as exc:
        raise PreparationFailed(
            f"{directory} cannot be kept in memory: {exc.stderr.decode(errors='replace').strip()}"
        ) from exc
    except OSError as exc:
        raise PreparationFailed(f"{directory} cannot be made: {exc.strerror}") from exc


def _ensure_memory_dir(directory: Path) -> bool:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return is_in_memory(directory)


async def remove_tmpfs(directory: Path) -> None:
    """Remove a directory and its tmpfs. Containers keep the files that they have mounted."""
    if _clear(directory):
        await trio.run_process(
            ["umount", "-l", str(directory)], check=False, capture_stderr=True, capture_stdout=True
        )
        _clear(directory)


def _clear(directory: Path) -> bool:
    """Remove as much of a directory as possible, and return whether a mount point is left."""
    shutil.rmtree(directory, ignore_errors=True)
    with suppress(FileNotFoundError):
        return directory.is_mount()
    return False
