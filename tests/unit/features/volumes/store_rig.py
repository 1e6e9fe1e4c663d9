"""A node that backs up to an S3 server which can misbehave, and the cluster's records of it."""

import random
import shutil
from contextlib import contextmanager
from itertools import count
from unittest import mock

from swarmlet.features.volumes.node import files, restic
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.checks import CheckOrder
from swarmlet.model.volumes.records import BackupSpec

from tests.fakes.restic import create_repository
from tests.fakes.s3 import KEYS, Misbehaviour
from tests.unit.features.volumes.test_server import FolderEngine, server_of

SECRET = KEYS + b"RESTIC_PASSWORD=x\n"


class Rig:
    """``good`` has the files of each backup that was reported as good, by its ID."""

    def __init__(self, root, store):
        self.store = store
        self.folder = store.folder / "bucket/app"
        self.place = store.place("bucket/app")
        self.engine = FolderEngine(root / "node")
        self.server = server_of(self.engine)
        self.last = None
        self.good = {}
        self._attempts = count(1)
        self._random = random.Random(1)

    def create_repository(self):
        create_repository(self.folder, "x")

    def write(self, name):
        (self.engine.folder() / name).write_bytes(self._random.randbytes(3000))

    def _common(self, **spec):
        backup = BackupSpec(repository=self.place, **spec)
        attempt = next(self._attempts)
        return {"names": ("data",), "attempt": attempt, "backup": backup, "secret": SECRET}

    async def back_up(self, *, keep=0, is_new=False, pause=False, **fields):
        common = self._common(keep=keep, is_new=is_new, pause=pause)
        request = rpc.BackUpVolumes(container="", max_pause=60, last=self.last, **common, **fields)
        reply = await self.server.handle(request)
        self.last = reply.record
        if not reply.has_failed_part:
            self.good[reply.record.backup_id] = contents(self.engine.folder())
        return reply

    async def check(self, **order):
        """The damage that a check finds."""
        expected = ((("data",), self.last.kept),)
        order = CheckOrder(repository_id=self.last.repository_id, expected=expected, **order)
        return (await self.server.handle(rpc.CheckRepository(order=order, **self._common()))).damage

    async def fetch(self, ident="", **fields):
        """The files of a backup as a new machine gets them, and the reply."""
        self.drop_cache()
        request = rpc.FetchVolumes(**self._common(backup_id=ident), **fields)
        reply = await self.server.handle(request)
        return contents(self.engine.root / rpc.SNAPSHOTS / f"data/{request.attempt}/data"), reply

    async def restores(self, ident):
        return (await self.fetch(ident))[0] == self.good[ident]

    def drop_cache(self):
        shutil.rmtree(self.engine.root / rpc.SNAPSHOTS / ".restic-cache", ignore_errors=True)

    def files(self, part=""):
        return {path for path in (self.folder / part).rglob("*") if path.is_file()}

    @contextmanager
    def failing(self, *faults):
        """Let the store misbehave. Once it has, nothing waits long, and any request may fail."""
        self.store.faults[:] = faults
        delaying = [fault for fault in faults if fault.misbehaviour is not Misbehaviour.DENIES]
        bytes_moved = files._bytes_moved

        async def unknown_until_hit(pid):
            """Else restic could count as stalled on a busy machine, and never meet the fault."""
            return await bytes_moved(pid) if any(fault.hits for fault in delaying) else -1

        with (
            mock.patch.multiple(restic, FIRST_TIMEOUT=0.8, IDLE_TIMEOUT=0.8),
            mock.patch.object(files, "_bytes_moved", unknown_until_hit),
            mock.patch.object(files, "_ERRORS_CHECK", 0.1),
        ):
            yield
        self.store.faults.clear()


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}
