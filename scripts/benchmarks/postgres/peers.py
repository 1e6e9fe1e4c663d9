"""PostgreSQL with its own synchronous standby, and under Patroni, on the hosts of a cluster."""

import json
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from scripts.benchmarks.lab import say, until
from scripts.benchmarks.planned import image as members
from scripts.benchmarks.planned.__main__ import EXAMPLES, REST
from scripts.benchmarks.postgres.clients import (
    Clients,
    ask,
    connection_string,
    has_synchronous_standby,
)
from scripts.benchmarks.postgres.commits import longest_wait
from scripts.benchmarks.postgres.database import Image, Roles, create_server
from scripts.practice_hosts.images import POSTGRES_HOME
from swarmlet.errors import SwarmletError
from tests.e2e.cluster import Cluster

STANDBY_PORT: Final = 15433

#: pgbench's scale: 150 MB, and as many branches as there are clients at least.
SCALE: Final = 10
#: Seconds of one run of pgbench.
RUN_FOR: Final = 10


def pgbench(target: str, *options: str) -> str:
    """Run this machine's pgbench against a connection string; return its output."""
    argv = [f"{POSTGRES_HOME}/bin/pgbench", *options, target]
    done = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=300)
    if done.returncode:
        raise SwarmletError(f"pgbench failed: {done.stderr}")
    return done.stdout


def transactions_per_second(target: str, clients: int) -> float:
    """Run pgbench's usual transaction, while each commit waits for a second host."""
    until(lambda: has_synchronous_standby([target]), "commits wait for a standby", poll=0.5)
    output = pgbench(target, f"--client={clients}", f"--time={RUN_FOR}")
    if not has_synchronous_standby([target]):
        raise SwarmletError("the standby was lost during a run of pgbench")
    return float(re.findall(r"tps = ([\d.]+)", output)[0])


@contextmanager
def with_standby(cluster: Cluster, image: Image, roles: Roles) -> Iterator[str]:
    """Run a server and its standby on the hosts of a database and its copy; yield its target.

    The standby uses the hosts' own network without TLS, which is the cheapest way.
    """
    place = f"--constraint=node.hostname=={roles.database}"
    create_server(cluster, "primary", image, STANDBY_PORT, [place])
    target = connection_string(cluster.address(roles.database), STANDBY_PORT)
    (container,) = cluster.containers_on(roles.database, "primary")
    allow = 'echo "host replication all all scram-sha-256" >>"$PGDATA/pg_hba.conf"'
    cluster.engine(roles.database, "exec", container["Id"], "sh", "-c", allow)
    ask([target], "alter system set synchronous_standby_names = '*'")
    ask([target], "select pg_reload_conf()")
    data = f"{image.folder}/standby"
    script = (
        f"pg_basebackup -R -c fast -D {data} -d '{target}' && "
        f"exec postgres -D {data} -c listen_addresses="
    )
    cluster.swarmlet(
        *("m1", "service", "create", "--quiet", "--no-resolve-image", "--name=standby"),
        *(f"--constraint=node.hostname=={roles.copy}", "--network=host", "--user=postgres"),
        *(f"--mount=src=standby,dst={image.folder}", "--stop-signal=SIGINT", "--entrypoint=sh"),
        *(image.name, "-c", script),
    )
    yield target
    cluster.remove("standby", "primary")


def patroni_failovers(cluster: Cluster, trials: int) -> tuple[list[float], Clients]:
    """Cut the power of Patroni's primary; return the seconds without commits, and the clients."""
    archive = cluster.playground.layout.data_dir / "members.tar"
    archive.write_bytes(members.build())
    cluster.playground.load_image(archive)
    ports = {"services": {"pg": {"ports": [{"target": 5432, "published": 5432, "mode": "host"}]}}}
    files = (f"-c{EXAMPLES}/etcd.yml", f"-c{EXAMPLES}/patroni.yml", "-c-")
    cluster.swarmlet(
        *("m1", "stack", "deploy", "--quiet", "--resolve-image=never", *files, "patroni"),
        stdin=json.dumps(ports),
    )
    clients = Clients({host: cluster.address(host) for host in cluster.hosts}, 5432)
    with clients.writing():
        waits = [_lose_primary(cluster, clients) for _ in range(trials)]
        clients.check()
    cluster.remove("patroni_pg", "patroni_etcd")
    return waits, clients


def _lose_primary(cluster: Cluster, clients: Clients) -> float:
    def is_whole() -> bool:
        replicas = ask(clients.targets, "select 1 from pg_stat_replication")
        return len(replicas) == len(cluster.hosts) - 1 and has_synchronous_standby(clients.targets)

    until(is_whole, "Patroni has all replicas", poll=1)
    time.sleep(REST)
    primary, began = clients.commits[-1].entry, time.monotonic()
    cluster.playground.kill(primary)
    killed = time.monotonic()
    until(lambda: clients.served_since(killed), "Patroni fails over", poll=0.1)
    wait = longest_wait(clients.commits.copy(), began, time.monotonic())
    say(f"   Patroni, power-cut of {primary}: wait {wait:.1f} s")
    cluster.playground.start(primary)
    cluster.wait_connected()
    return wait
