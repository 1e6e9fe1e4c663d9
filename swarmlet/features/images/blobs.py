"""Blobs on this node's disk, by digest. All calls block, and any thread may make them.

``blobs/`` has verified files that are synced to disk. ``ingest/`` has uploads, and blobs from other
nodes. After a restart, a file there counts as a partial transfer, and is hashed again before use.
"""

import errno
import hashlib
import os
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from swarmlet.errors import InvalidInput, SwarmletError
from swarmlet.model.images.store import MAX_BLOB_BYTES
from swarmlet.model.quantities import format_bytes
from swarmlet.runtime import durable

#: Bytes per read or write: few system calls, and still within the CPU cache.
CHUNK: Final = 512 * 1024

#: Space that stays free for Raft and the engine; a tenth of the disk if that is less.
RESERVE: Final = 1 << 30

#: Bytes written between two syncs, so that a sync of Raft's log never waits for much data.
_SYNC_STEP: Final = 16 << 20


class NoSpace(SwarmletError):
    """A blob exceeds the free disk space or the size limit."""

    code, http_status = "no-space", 413


class DigestMismatch(InvalidInput):
    code = "digest-invalid"


class Checksum(Protocol):
    def update(self, data: bytes | memoryview, /) -> None: ...
    def hexdigest(self) -> str: ...


@dataclass
class _Lease:
    """Blobs that running pushes or copies of a repository need, protected from deletion."""

    names: set[str] = field(default_factory=set[str])
    users: int = 0
    ended_at: float = 0.0


class BlobStore:
    """One node's blob files. Callers must validate the names that they pass."""

    def __init__(self, root: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock = clock
        self.on_damaged: Callable[[], None] = lambda: None
        self._durable, self.ingest = root / "blobs", root / "ingest"
        durable.make_directory(self._durable)
        durable.make_directory(self.ingest)
        self._lock = threading.Condition()
        self._verified: set[str] = set()
        self._writing: set[str] = set()
        self._hashes: dict[str, tuple[int, Checksum]] = {}
        self._leases: dict[str, _Lease] = {}
        self._used_at: dict[str, float] = {}
        self._started_at = clock()

    @property
    def folder(self) -> Path:
        """The folder of the blobs that are safely on disk."""
        return self._durable

    def open(self, digest: str) -> BinaryIO | None:
        with self._lock, suppress(FileNotFoundError):
            folder = self.ingest if digest in self._verified else self._durable
            file = (folder / digest).open("rb", buffering=0)
            self._used_at[digest] = self.clock()
            return file
        return None

    def size(self, digest: str) -> int | None:
        if (file := self.open(digest)) is None:
            return None
        with file:
            return os.fstat(file.fileno()).st_size

    def require_space(self, more: int, present: int = 0) -> None:
        """Raise NoSpace if ``more`` bytes exceed the free space, or the size limit of a blob."""
        if present + more > MAX_BLOB_BYTES:
            raise NoSpace(f"a layer has at most {MAX_BLOB_BYTES >> 30} GiB")
        disk = shutil.disk_usage(self.ingest)
        reserve = min(RESERVE, disk.total // 10)
        if disk.free - more < reserve:
            raise self._no_space(
                f"{format_bytes(disk.free)} are free, {format_bytes(more)} are needed, "
                f"and {format_bytes(reserve)} must stay free"
            )

    def _no_space(self, reason: str) -> NoSpace:
        return NoSpace(
            f"the disk of {self.ingest.parent} on {os.uname().nodename} is full: {reason}",
            advice="swarmlet system df shows what fills it, swarmlet system prune makes room",
        )

    @contextmanager
    def _exclusive(self, name: str) -> Iterator[None]:
        with self._lock:
            self._lock.wait_for(lambda: name not in self._writing)
            self._writing.add(name)
        try:
            yield
        finally:
            with self._lock:
                self._writing.remove(name)
                self._used_at[name] = self.clock()
                self._lock.notify_all()

    @contextmanager
    def writer(self, name: str, *, sync: bool) -> Iterator["BlobWriter | None"]:
        """Append to a file in ``ingest/``, one thread at a time. Yields None if the blob exists.

        A file that does not fit on the disk or does not match its digest is removed.
        """
        path = self.ingest / name
        with self._exclusive(name):
            if self.size(name) is not None:
                yield None
                return
            self._verified.discard(name)  # somebody removed the file
            try:
                with path.open("a+b") as file:
                    size, checksum = self._hashes.pop(name, (0, hashlib.sha256()))
                    if size != file.tell():
                        file.seek(0)
                        checksum = hashlib.file_digest(file, "sha256")
                    writer = BlobWriter(self, file, checksum, sync=sync)
                    yield writer
                self._finish(name, writer)
            except (NoSpace, DigestMismatch):
                path.unlink(missing_ok=True)
                raise
            except OSError as exc:
                if exc.errno not in {errno.ENOSPC, errno.EDQUOT}:
                    raise
                path.unlink(missing_ok=True)
                raise self._no_space(os.strerror(exc.errno)) from exc

    def _finish(self, name: str, writer: "BlobWriter") -> None:
        if not writer.digest:
            self._hashes[name] = writer.size, writer.checksum
        elif writer.digest == name:
            self._verified.add(name)
        else:
            self._move(name, writer.digest)

    def _move(self, name: str, digest: str) -> None:
        with (self.ingest / name).open("rb") as file:
            os.fsync(file.fileno())
        with self._lock:
            (self.ingest / name).rename(self._durable / digest)
            self._verified.discard(name)
            self._used_at[digest] = self.clock()

    def put(self, digest: str, data: bytes) -> None:
        """Store a small blob. Raises DigestMismatch or NoSpace."""
        with self.writer(digest, sync=False) as writer:
            if writer is not None:
                writer.write(data[writer.size :])
                writer.verify(digest)

    def adopt(self, folder: Path, digests: Iterable[str]) -> None:
        """Move blobs here for good from a folder on this disk. Raises DigestMismatch."""
        for digest in digests:
            # Under a name of its own, as an upload: a download may be writing the same blob.
            name = f"adopted-{digest}"
            with self._exclusive(name):
                (folder / digest).rename(self.ingest / name)
            with self.writer(name, sync=False) as writer:
                assert writer is not None
                writer.verify(digest)
        durable.sync_directory(self._durable)

    def persist(self, digests: Iterable[str]) -> None:
        """Make verified blobs survive a power cut."""
        for digest in digests:
            with self._exclusive(digest):
                if digest in self._verified:
                    self._move(digest, digest)
        durable.sync_directory(self._durable)

    def remove_if_damaged(self, digest: str) -> bool:
        """Hash a blob again, and remove it on a mismatch. Returns whether it was removed."""
        if (file := self.open(digest)) is None:
            return False
        with file, self._exclusive(digest):
            checksum = hashlib.sha256()
            while data := file.read(CHUNK):
                checksum.update(data)
            if f"sha256:{checksum.hexdigest()}" == digest:
                return False
            self._verified.discard(digest)
            for folder in (self.ingest, self._durable):
                (folder / digest).unlink(missing_ok=True)
        self.on_damaged()
        return True

    # --- garbage collection ---------------------------------------------------------------------

    @contextmanager
    def lease(self, repository: str, *names: str) -> Iterator[None]:
        """Keep the blobs of an unfinished push or copy from being garbage-collected for a while."""
        with self._lock:
            lease = self._leases.setdefault(repository, _Lease())
            lease.names.update(names)
            lease.users += 1
        try:
            yield
        finally:
            with self._lock:
                lease.users -= 1
                lease.ended_at = self.clock()

    def release(self, repository: str, digests: Collection[str]) -> None:
        """Stop protecting blobs as part of an unfinished push, once their image is committed."""
        with self._lock:
            self._used_at.update(dict.fromkeys(digests, self.clock()))
            if (lease := self._leases.get(repository)) and not lease.users:
                lease.names.difference_update(digests)

    def evict(self, digest: str) -> None:
        """Remove a blob that was fetched only to serve a pull, unless a push or copy needs it."""
        with self._lock:
            if digest in self._verified and not self._is_in_use(digest):
                self._verified.remove(digest)
                (self.ingest / digest).unlink(missing_ok=True)

    def _is_in_use(self, name: str) -> bool:
        return name in self._writing or any(name in lease.names for lease in self._leases.values())

    def sweep(self, held: Collection[str], *, used_before: float, leased_before: float) -> None:
        """Delete the files not in ``held`` (a list made after ``used_before``) that are idle."""
        with self._lock:
            self._leases = {
                repository: lease
                for repository, lease in self._leases.items()
                if lease.users or lease.ended_at >= leased_before
            }
        for name in {*self._used_at.copy(), *(path.name for path in self._files())}:
            with self._lock:
                if (
                    name in held
                    or self._used_at.get(name, self._started_at) >= used_before
                    or self._is_in_use(name)
                ):
                    continue
                self._verified.discard(name)
                self._used_at.pop(name, None)
                self._hashes.pop(name, None)
                for folder in (self.ingest, self._durable):
                    (folder / name).unlink(missing_ok=True)

    def not_persisted(self, digests: Iterable[str]) -> list[str]:
        """The digests whose blobs are missing, or not yet synced to disk."""
        return [digest for digest in digests if not (self._durable / digest).exists()]

    def disk_usage(self) -> int:
        total = 0
        for path in self._files():
            with suppress(FileNotFoundError):
                total += path.stat().st_size
        return total

    def _files(self) -> list[Path]:
        return [*self.ingest.iterdir(), *self._durable.iterdir()]


class BlobWriter:
    """Appends to a blob's file and hashes it. ``digest`` is set once the blob is verified."""

    def __init__(self, store: BlobStore, file: BinaryIO, checksum: Checksum, *, sync: bool) -> None:
        self.size = self._synced = file.tell()
        self.checksum = checksum
        self.digest = ""
        self._store = store
        self._file = file
        self._sync = sync

    def write(self, data: bytes | memoryview) -> None:
        """Append bytes. Raises NoSpace."""
        self._store.require_space(len(data), self.size)
        self._file.write(data)
        self._file.flush()
        self.checksum.update(data)
        self.size += len(data)
        if self._sync and self.size - self._synced >= _SYNC_STEP:
            os.fdatasync(self._file.fileno())
            self._synced = self.size

    def verify(self, digest: str) -> None:
        """Check the written bytes against a digest. Raises DigestMismatch."""
        if (actual := f"sha256:{self.checksum.hexdigest()}") != digest:
            raise DigestMismatch(f"the bytes of {digest} have the digest {actual}")
        self.digest = digest
