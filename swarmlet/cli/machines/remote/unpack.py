"""Receives the client's files on a machine, and starts the server of requests from them.

It is sent as text to the machine's Python, so it uses only the standard library. Its arguments are
the mark of protocol lines and the folder. A folder that is damaged is made again.
"""

import io
import json
import os
import shutil
import socket
import subprocess
import sys
import tarfile
import time
import venv
import zlib
from contextlib import suppress
from pathlib import Path

#: Seconds to wait for the last step of an interrupted run.
LOCK_WITHIN = 60

PROGRAM = "#!{}/bin/python -I\nfrom swarmlet.__main__ import main\n\nmain()\n"


def reply(**message: object) -> None:
    sys.stdout.write(f"\n{sys.argv[1]} {json.dumps(message)}\n")
    sys.stdout.flush()


def lock_machine() -> None:
    """Take a lock that lasts until this process exits. An abstract socket leaves no file."""
    lock = socket.socket(socket.AF_UNIX)
    for _ in range(LOCK_WITHIN * 5):
        with suppress(OSError):
            lock.bind("\0swarmlet-setup")
            os.set_inheritable(lock.detach(), True)  # noqa: FBT003 - positional only
            return
        time.sleep(0.2)
    reply(
        error="another swarmlet setup or upgrade is working there",
        advice="wait for it; if none runs, end the process swarmlet.cli.machines.remote there",
    )
    sys.exit(1)


def checksum(folder: Path) -> str:
    """Return a checksum of a version's files. Of its Python, only the presence counts."""
    value = 0
    for path in sorted(folder.glob("*/**/*")):
        if path.is_file() and path.parent.name != "__pycache__":
            value = zlib.crc32(b"link" if path.is_symlink() else path.read_bytes(), value)
    return str(value)


def is_intact(folder: Path) -> bool:
    with suppress(OSError):
        return (folder / "checksum").read_text() == checksum(folder)
    return False


def install(archive: bytes, folder: Path) -> None:
    """Make a virtual environment with the files of an archive. Raises OSError."""
    draft = folder.with_name(f".new-{socket.gethostname()}")
    shutil.rmtree(draft, ignore_errors=True)
    try:
        venv.create(draft, symlinks=True)
        libraries = next(draft.glob("lib/python*/site-packages"))
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            tar.extraction_filter = lambda member, _: member
            tar.extractall(libraries)  # noqa: S202 - from the client, which is root here
        (draft / "bin/swarmlet").write_text(PROGRAM.format(folder))
        (draft / "bin/swarmlet").chmod(0o755)
        compile_all = [sys.executable, "-I", "-m", "compileall", "-qq", str(libraries)]
        subprocess.run(compile_all, stdin=subprocess.DEVNULL, check=False)  # noqa: S603
        (draft / "checksum").write_text(checksum(draft))
        subprocess.run(["sync", "-f", str(draft)], check=False)  # noqa: S603, S607
        if not is_intact(folder):
            shutil.rmtree(folder, ignore_errors=True)
            draft.rename(folder)
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def main() -> None:
    """Request the archive if the folder is missing or damaged, then become the server."""
    folder = Path(sys.argv[2])
    lock_machine()
    is_new = not is_intact(folder)
    reply(result=is_new)
    if is_new:
        size = int(sys.stdin.buffer.readline() or sys.exit(1))
        archive = sys.stdin.buffer.read(size)
        if len(archive) < size:
            sys.exit(1)
        try:
            install(archive, folder)
        except OSError as exc:
            reply(error=f"cannot write to {folder.parent}: {exc.strerror}", advice="correct that")
            sys.exit(1)
    python = str(folder / "bin/python")
    arguments = ["-I", "-m", "swarmlet.cli.machines.remote", "new" if is_new else "present"]
    os.execv(python, [python, *arguments])  # noqa: S606


if __name__ == "__main__":
    main()
