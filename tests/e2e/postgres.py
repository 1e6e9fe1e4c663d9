"""An image of PostgreSQL, made of the files of Debian's package."""

import io
import re
import subprocess
import tarfile
from pathlib import Path

_VERSIONS = Path("/usr/lib/postgresql")
#: The newest installed server, or a path that does not exist.
HOME = max(_VERSIONS.glob("*/bin/postgres"), default=_VERSIONS / "none/bin/postgres").parents[1]
IMAGE = "postgres:lab"

_DATA = "/var/lib/postgresql/data"
_PROGRAMS = ("postgres", "initdb", "psql", "pg_isready", "pg_dump", "pg_amcheck")
_UNUSED = re.compile(r"/\d+/(man|extension/(?!plpgsql|amcheck))")
_TEXTS = {
    "etc/passwd": "postgres:x:70:70::/tmp:/bin/sh\n",
    "start": '[ -f "$PGDATA/PG_VERSION" ] || initdb -A trust -N -k --wal-segsize=1\n'
    "exec postgres -c jit=off -c shared_buffers=8MB\n",
}

#: For ``docker import``.
CHANGES = (
    f"--change=ENV TZ=UTC PGDATA={_DATA} PATH={HOME}/bin:/bin",
    "--change=USER 70:70",
    '--change=CMD ["sh", "/start"]',
)


def write_root(path):
    """Write the image's files as a tar file."""
    programs = [str(HOME / "bin" / name) for name in _PROGRAMS]
    modules = [f"{HOME}/lib/{name}.so" for name in ("plpgsql", "dict_snowball", "amcheck")]
    linked = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=True).stdout
    libraries = set(re.findall(r"(/\S+) \(0x", linked))
    with tarfile.open(path, "w", dereference=True) as tar:
        for file in (
            *programs,
            *modules,
            *libraries,
            f"/usr/share/postgresql/{HOME.name}",
            "/usr/share/zoneinfo/UTC",
        ):
            tar.add(file, filter=lambda entry: None if _UNUSED.search(entry.name) else entry)
        tar.add("/bin/busybox", "bin/sh")
        for name, text in _TEXTS.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
        for name in (_DATA[1:], "var/run/postgresql", "tmp"):
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode, entry.uid, entry.gid = tarfile.DIRTYPE, 0o700, 70, 70
            tar.addfile(entry)
        # On btrfs, the engine makes folders that a tar file does not list unreadable.
        listed = set(tar.getnames())
        for name in sorted({str(p) for n in listed for p in Path(n).parents[:-1]} - listed):
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            tar.addfile(entry)
