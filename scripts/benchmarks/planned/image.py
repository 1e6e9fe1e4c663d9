"""The image of examples/clustered, made of this machine's Debian packages without a registry."""

import re
from pathlib import Path
from typing import Final

from scripts.practice_hosts.images import POSTGRES_USER, libraries, root_archive
from swarmlet.errors import FailedPrecondition
from swarmlet.playground.images import build_archive

NAME: Final = "members:1"

_POSTGRES: Final = Path("/usr/lib/postgresql/15")
_PROGRAMS: Final = (
    "/usr/bin/etcd",
    "/usr/sbin/nats-server",
    "/usr/bin/patroni",
    "/usr/bin/python3",
)
_PACKAGES: Final = Path("/usr/lib/python3/dist-packages")
#: Patroni, and what it imports.
_MODULES: Final = re.compile(
    r"patroni|psycopg2|psutil|yaml|etcd|dns|urllib3|six|dateutil|click|prettytable|wcwidth"
)
_UNUSED: Final = re.compile(r"/(bitcode|pgxs|man|test|config-3[^/]*|sitecustomize\.py|llvmjit.*)$")


def build() -> bytes:
    """An archive for ``docker load``."""
    programs = [*map(Path, _PROGRAMS), _POSTGRES / "bin/postgres"]
    if not all(path.exists() for path in (*programs, _PACKAGES / "etcd")):
        raise FailedPrecondition(
            "the image is made of programs of Debian 12, and some are not installed",
            advice="apt-get install etcd-server nats-server patroni python3-etcd postgresql-15",
        )
    python = Path("/usr/lib", Path("/usr/bin/python3").resolve().name)
    modules = [path for path in _PACKAGES.iterdir() if _MODULES.match(path.name)]
    binaries = [path for path in programs if path.name != "patroni"]
    binaries += [
        *_POSTGRES.glob("bin/*"),
        *(s for m in (python, *modules) for s in m.rglob("*.so")),
    ]
    shared = map(Path, ("/usr/share/postgresql/15", "/usr/share/zoneinfo/UTC"))
    paths = (*programs[:-1], _POSTGRES, python, *modules, *shared, *libraries(binaries))
    user = f"postgres:x:{POSTGRES_USER}:{POSTGRES_USER}::/var/lib/postgresql:/bin/sh\n"
    owners = dict.fromkeys(("var/lib/postgresql", "var/run/postgresql", "tmp"), POSTGRES_USER)
    root = root_archive({path: path for path in paths}, _UNUSED, {"etc/passwd": user}, owners)
    return build_archive(root, [NAME], {"Env": ["TZ=UTC", "PATH=/usr/sbin:/usr/bin:/bin"]})
