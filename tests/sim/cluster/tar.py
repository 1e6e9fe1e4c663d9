"""The tar through whose pipe a node sends files of a backup, and unpacks an upload."""

import io
import subprocess
import tarfile
from contextlib import asynccontextmanager
from pathlib import Path

from trio.testing import MemoryReceiveStream, MemorySendStream


@asynccontextmanager
async def piped(*argv: str, end: str, cwd: Path):
    """Stands in for ``files.piped``. It keeps no owners."""
    if end == "stdout":
        pipe = MemoryReceiveStream()
        pipe.put_data(_pack(argv, cwd))
        pipe.put_eof()
        yield pipe
        return
    pipe = MemorySendStream()
    yield pipe
    with tarfile.open(fileobj=io.BytesIO(pipe.get_data_nowait())) as archive:
        for entry in filter(tarfile.TarInfo.isreg, archive):
            (cwd / entry.name).parent.mkdir(parents=True, exist_ok=True)
            (cwd / entry.name).write_bytes(archive.extractfile(entry).read())


def _pack(argv: tuple[str, ...], cwd: Path) -> bytes:
    if "--xattrs" in argv:  # only the real program knows them
        return subprocess.run(argv, cwd=cwd, check=True, capture_output=True).stdout
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as archive:
        archive.add(cwd / argv[-1], argv[-1])
    return packed.getvalue()
