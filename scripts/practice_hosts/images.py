"""Images of PostgreSQL and Python that are made of this machine's files, and need no registry."""

import importlib.util
import io
import os
import re
import subprocess
import sys
import sysconfig
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmlet.errors import FailedPrecondition
from swarmlet.playground.images import BUSYBOX, build_archive

#: The names that examples/guestbook uses. The versions inside are those of this machine.
POSTGRES: Final = "postgres:15"
PYTHON: Final = "python:3.15-slim"

_VERSIONS: Final = Path("/usr/lib/postgresql")
#: The newest installed server of Debian's packages, or a path that does not exist.
POSTGRES_HOME: Final = max(
    _VERSIONS.glob("*/bin/postgres"), default=_VERSIONS / "none/bin/postgres"
).parents[1]
POSTGRES_DATA: Final = "/var/lib/postgresql/data"
POSTGRES_ENV: Final = ("TZ=UTC", f"PGDATA={POSTGRES_DATA}", f"PATH={POSTGRES_HOME}/bin:/bin")
POSTGRES_USER: Final = 70

_POSTGRES_PROGRAMS: Final = (
    *("postgres", "initdb", "psql", "pg_isready", "pg_dump", "pg_amcheck"),
    *("pg_receivewal", "pg_controldata", "pg_waldump", "pg_basebackup", "pgbench"),
)
_POSTGRES_MODULES: Final = ("plpgsql", "dict_snowball", "amcheck", "libpqwalreceiver")
#: The shell has these built in. As files, they also work as the command of a container.
_POSTGRES_TOOLS: Final = ("sed", "cp", "false")
_POSTGRES_UNUSED: Final = re.compile(r"/\d+/(man|extension/(?!plpgsql|amcheck))")

#: Like the official image, it takes POSTGRES_DB, and clients in the network need the password.
#: initdb does not sync, because all hosts and their Raft logs share one disk.
_POSTGRES_START: Final = """\
set -e
if [ ! -f "$PGDATA/PG_VERSION" ]; then
  initdb -E UTF8 --auth-local=trust --auth-host=scram-sha-256 --pwfile="$POSTGRES_PASSWORD_FILE" \
    --wal-segsize=1 --no-sync
  echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
  echo "CREATE DATABASE $POSTGRES_DB" | postgres --single postgres
fi
exec postgres -c jit=off -c shared_buffers=8MB -c 'listen_addresses=*'
"""

_PYTHON_UNUSED: Final = re.compile(
    r"/python3[.\d]+/(test|config-|ensurepip|idlelib|lib2to3|pydoc_data|tkinter|site-packages"
    r"|EXTERNALLY-MANAGED)"
)


def require_programs() -> None:
    """Raise FailedPrecondition if this machine lacks the files for one of the images."""
    if not (POSTGRES_HOME.exists() and importlib.util.find_spec("psycopg2")):
        raise FailedPrecondition(
            "the tutorial's playground needs PostgreSQL from Debian or Ubuntu, and psycopg2",
            advice="sudo scripts/install --practice",
        )


def postgres_image() -> bytes:
    """An archive for ``docker load``."""
    config = {"Env": POSTGRES_ENV, "User": f"{POSTGRES_USER}:{POSTGRES_USER}"}
    root = postgres_root(_POSTGRES_START)
    return build_archive(root, [POSTGRES], {**config, "Cmd": ["sh", "/start"]})


def postgres_root(start: str) -> bytes:
    """A root file system with PostgreSQL, and the script ``start`` as /start."""
    programs = [POSTGRES_HOME / "bin" / name for name in _POSTGRES_PROGRAMS]
    modules = [POSTGRES_HOME / f"lib/{name}.so" for name in _POSTGRES_MODULES]
    shared = (Path(f"/usr/share/postgresql/{POSTGRES_HOME.name}"), Path("/usr/share/zoneinfo/UTC"))
    files = {path: path for path in (*programs, *modules, *libraries(programs), *shared)}
    files |= {Path("/bin") / name: BUSYBOX for name in _POSTGRES_TOOLS}
    user = f"postgres:x:{POSTGRES_USER}:{POSTGRES_USER}::/tmp:/bin/sh\n"
    owners = dict.fromkeys((POSTGRES_DATA[1:], "var/run/postgresql", "tmp"), POSTGRES_USER)
    return root_archive(files, _POSTGRES_UNUSED, {"etc/passwd": user, "start": start}, owners)


def python_image() -> bytes:
    """An archive for ``docker load``. It has pip, which finds psycopg2 installed."""
    program, library = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib")).resolve()
    site = Path(sysconfig.get_path("purelib"))
    packages = [path for name in ("pip", "pip-*", "psycopg2*") for path in site.glob(name)]
    binaries = [program, *library.glob("lib-dynload/*.so"), *site.glob("psycopg2/*.so")]
    system_libraries = [path for path in libraries(binaries) if not path.is_relative_to(site)]
    files = {path: path for path in (library, *system_libraries)}
    files |= {Path("/packages") / path.name: path for path in packages}
    files[Path("/bin/python")] = program
    home = Path(sys.base_prefix).resolve()
    variables = ["PATH=/bin", "PYTHONPATH=/packages", f"PYTHONHOME={home}"]
    variables.append(f"LD_LIBRARY_PATH={home}/lib")  # conda's looks for libraries beside itself
    root = root_archive(files, _PYTHON_UNUSED, {}, {"tmp": 0})
    return build_archive(root, [PYTHON], {"Env": variables, "Cmd": ["python"]})


def libraries(binaries: Sequence[Path]) -> list[Path]:
    linked = subprocess.run(["ldd", *binaries], capture_output=True, text=True, check=True).stdout
    # A relative search path gives one library several names, which an engine refuses in an archive.
    return sorted({Path(os.path.normpath(name)) for name in re.findall(r"(/\S+) \(0x", linked)})


def root_archive(
    files: Mapping[Path, Path],
    unused: re.Pattern[str],
    texts: Mapping[str, str],
    folder_owners: Mapping[str, int],
) -> bytes:
    """A tar file with a shell. ``files`` maps paths in the image to this machine's."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", dereference=True) as tar:
        for name, source in {**files, Path("/bin/sh"): BUSYBOX}.items():
            tar.add(source, name, filter=lambda entry: None if unused.search(entry.name) else entry)
        for name, text in texts.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
        for name, owner in folder_owners.items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode, entry.uid, entry.gid = tarfile.DIRTYPE, 0o700, owner, owner
            tar.addfile(entry)
        # On btrfs, the engine makes folders that a tar file does not list unreadable.
        listed = set(tar.getnames())
        for name in sorted({str(p) for n in listed for p in Path(n).parents[:-1]} - listed):
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            tar.addfile(entry)
    return buffer.getvalue()
