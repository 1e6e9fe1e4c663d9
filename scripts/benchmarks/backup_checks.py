"""The requests and bytes that the checks of a backup repository cost."""

import os
import tempfile
from collections.abc import AsyncGenerator, Awaitable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio
from scripts.benchmarks.figures import Figure
from swarmlet.features.volumes.node import damage
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.model.volumes.checks import SHARES, CheckOrder
from swarmlet.runtime.clock import Instant
from tests.fakes import s3

#: Each backup adds so many files of so many random bytes: 1 GB in 10,000 files in all.
BACKUPS: Final = 20
FILES: Final = 500
FILE_BYTES: Final = 100_000


def measure(_trials: int) -> list[Figure]:
    """Fill a repository, and count what a month of checks asks of its store."""
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as scratch,
        s3.serving(Path(scratch, "storage")) as store,
    ):
        return trio.run(_count, Path(scratch), store)


def _add_files(folder: Path) -> None:
    folder.mkdir(parents=True)
    for number in range(FILES):
        (folder / str(number)).write_bytes(os.urandom(FILE_BYTES))


async def _count(scratch: Path, store: s3.Store) -> list[Figure]:
    secret = s3.KEYS + b"RESTIC_PASSWORD=bench\n"
    repository = Repository(store.place("bucket/app"), secret, scratch / "cache")
    await repository.open(create=True)
    volume = scratch / "data/_data"
    for number in range(BACKUPS):
        _add_files(volume / str(number))
        ident = await repository.save("unchecked", [volume], parent="", after=Instant(0))
        await repository.confirm(ident, ["data"], None)

    @asynccontextmanager
    async def work_folder() -> AsyncGenerator[Path]:
        with tempfile.TemporaryDirectory(dir=scratch) as folder:
            yield Path(folder)

    async def cost(check: Awaitable[object]) -> tuple[float, float]:
        store.requests.clear()
        store.sent = 0
        assert await check in {None, damage.CheckVerdict()}
        return len(store.requests), store.sent / 1e6

    requests, megabytes = await cost(damage.inspect(repository))
    orders = (CheckOrder(share=share) for share in range(1, SHARES + 1))
    daily = [await cost(damage.check(repository, order, work_folder)) for order in orders]
    daily_requests, daily_megabytes = zip(*daily, strict=True)
    return [
        Figure("the check in a backup: requests", "", (requests,)),
        Figure("the check in a backup: download", "MB", (megabytes,)),
        Figure("a daily check: requests", "", daily_requests),
        Figure("a daily check: download", "MB", daily_megabytes),
        Figure(f"{SHARES} daily checks: download", "MB", (sum(daily_megabytes),)),
    ]
