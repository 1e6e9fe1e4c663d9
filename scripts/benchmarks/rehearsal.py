"""How long ``compose up --rehearse`` takes, beside a plain copy of the data and the deployment."""

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from unittest import mock

from scripts.benchmarks.figures import Figure, at_most, ratio
from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import DATA_VARIABLE, Playground
from tests.e2e import postgres
from tests.e2e.cluster import Cluster

#: Four rows fill a page of 8 KiB, so these make 2 GiB.
ROWS: Final = 1 << 20

_FILL: Final = (
    "create table t (id int primary key, pad text); alter table t alter pad set storage plain; "
    "insert into t select i, repeat(md5(i::text), 59) from generate_series(1, {rows}) i"
)

#: The image's own start lets no other container connect.
_START: Final = (
    "[ -f $$PGDATA/PG_VERSION ] || { initdb -A trust -N -U postgres; "
    "echo host all all all trust >> $$PGDATA/pg_hba.conf; }; "
    "exec postgres -c jit=off -c listen_addresses=0.0.0.0"
)


@contextmanager
def node_with_postgres(name: str) -> Generator[tuple[Cluster, Path]]:
    """Yield a playground of one node with the image, and a folder on the disk of its volumes."""
    if not postgres.HOME.exists():
        raise SwarmletError("needs: apt-get install postgresql-15")
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        mock.patch.dict(os.environ, {DATA_VARIABLE: folder}),
    ):
        playground = Playground.create(f"{name}-{os.getpid()}", managers=1, workers=0)
        try:
            hosts = Cluster(playground)
            postgres.import_image(hosts, Path(folder))
            yield hosts, Path(folder)
        finally:
            playground.down()


def measure(trials: int, rows: int = ROWS) -> list[Figure]:
    """Time a release with a migration and a web server, on a PostgreSQL with so many rows."""
    with node_with_postgres("rehearse") as (hosts, folder):
        rehearsals, copies, deployments = _measure(hosts, folder, trials, rows)
    by_hand = tuple(copy + deploy for copy, deploy in zip(copies, deployments, strict=True))
    return [
        Figure(f"rehearsal with {rows // 512} MiB of rows", "s", rehearsals),
        Figure("cp -a and sync of that volume", "s", copies),
        Figure("the deployment, with --wait", "s", deployments),
        ratio("rehearsal : copy and deployment", rehearsals, by_hand, at_most(1.5)),
    ]


def project(version: int) -> str:
    local = {"pull_policy": "never", "init": True, "labels": {"version": str(version)}}
    db = {
        "image": postgres.IMAGE,
        "pull_policy": "never",
        "restart": "always",
        "stop_signal": "SIGINT",
        "command": ["sh", "-c", _START],
        "volumes": [f"data:{postgres.DATA}"],
        "healthcheck": {"test": "pg_isready -h 127.0.0.1", "interval": "1s", "start_period": "5m"},
        "deploy": {"x-swarmlet": {"volumes": {"database": "postgres"}}},
    }
    migrate = local | {
        "image": postgres.IMAGE,
        "command": ["psql", "-hdb", "-Upostgres", "-c", f"create table v{version} ()"],
        "depends_on": {"db": {"condition": "service_healthy"}},
    }
    web = local | {
        "image": "busybox:lab",
        "restart": "always",
        "command": "httpd -f",
        "expose": ["80"],
        "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
    }
    services = {"db": db, "migrate": migrate, "web": web}
    return json.dumps({"name": "shop", "services": services, "volumes": {"data": {}}})


def _measure(hosts: Cluster, folder: Path, trials: int, rows: int) -> list[tuple[float, ...]]:
    file = folder / "compose.yml"

    def compose(*words: str) -> None:
        hosts.swarmlet("m1", "compose", "-f", str(file), *words)

    file.write_text(project(0))
    compose("up", "--wait")
    [container] = hosts.containers("shop_db")
    engine = f"unix://{hosts.playground.layout.host('m1').engine_socket}"
    psql = ("docker", "-H", engine, "exec", container["Id"], "psql", "-qUpostgres", "-c")
    for statement in (_FILL.format(rows=rows), "checkpoint"):
        subprocess.run([*psql, statement], check=True)
    volume = hosts.engine(
        "m1", "volume", "inspect", "-f{{.Mountpoint}}", "shop_data"
    ).stdout.strip()

    def copy() -> None:
        # Without the log, which a rehearsal does not copy either.
        entries = [entry for entry in Path(volume).iterdir() if entry.name != "pg_wal"]
        (folder / "copy").mkdir()
        subprocess.run(["cp", "-a", "--reflink=never", *entries, folder / "copy"], check=True)
        subprocess.run(["sync", "--file-system", folder], check=True)

    times = []
    for version in range(1, trials + 1):
        file.write_text(project(version))
        rehearsal = seconds_of(lambda: compose("up", "--rehearse"))
        times.append((rehearsal, seconds_of(copy), seconds_of(lambda: compose("up", "--wait"))))
        shutil.rmtree(folder / "copy")
    return list(zip(*times, strict=True))


def seconds_of(work: Callable[[], None]) -> float:
    started = time.monotonic()
    work()
    return time.monotonic() - started
