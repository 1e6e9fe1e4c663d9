"""Real databases and a broker in a Compose project lose no write that they have acknowledged.

Clients write to them during a crash, a restart, a reboot, a drain and a backup. ``pytest -s``
prints the counts for docs/trust.md.
"""

import json
import re
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import pytest

from tests.e2e.cluster import eventually
from tests.e2e.volumes import real_image, test_dump
from tests.e2e.volumes.real_image import CLIENTS

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(
        not (real_image.is_possible() and shutil.which("restic")),
        reason=f"needs MariaDB, Redis, SQLite, restic, and {real_image.CONDA} of .ci/run --release",
    ),
]

#: Managers and workers of its playground. The programs run only on workers.
HOSTS = (1, 2)

WITHIN = 180
MARIADB = f"{test_dump.CLIENT} -e"


class Program(NamedTuple):
    """A service, and shell lines for its container.

    ``write`` stores the numbers of its input, and prints those that were acknowledged. ``read``
    lists all numbers.
    """

    command: str
    mount: str
    check: str
    write: str
    read: str


def for_each_number(line):
    return f"while read -r n; do {line} </dev/null && echo $n; sleep 0.1; done"


def sqlite(path, mount):
    client = f"sqlite3 -cmd '.timeout 5000' {path}"
    # Like any application, it keeps its database open.
    setup = "pragma journal_mode=wal; create table if not exists t (n); select count(*) from t;"
    read = f"{client} 'select n from t'"
    return Program(
        f"sh -c \"{{ echo '{setup}'; sleep 9000; }} | sqlite3 {path}\"",
        mount,
        read,
        for_each_number(f'{client} "insert into t values ($n)"'),
        read,
    )


SERVICES = {
    "mariadb": Program(
        "/entry/mariadb mariadbd",
        "mariadb:/var/lib/mysql",
        # The entry point first runs a server of its own, which must not pass.
        f"grep -qx mariadbd /proc/1/comm && {MARIADB} 'create table if not exists t (n bigint)'",
        for_each_number(f'{MARIADB} "insert into t values ($n)"'),
        f"{MARIADB} 'select n from t'",
    ),
    "redis": Program(
        "/entry/redis redis-server --appendonly yes --appendfsync always",
        "redis:/data",
        "redis-cli -e scard t",
        for_each_number('test "$(redis-cli sadd t $n)" = 1'),
        "redis-cli -e smembers t",
    ),
    "mongodb": Program(
        "/entry/mongodb mongod --replSet shop --bind_ip_all --quiet",
        "mongodb:/data/db",
        "nc 127.0.0.1 27017 -e true",
        f"{CLIENTS} mongodb_write",
        f"{CLIENTS} mongodb_read",
    ),
    "rabbitmq": Program(
        "/entry/rabbitmq rabbitmq-server",
        "rabbitmq:/var/lib/rabbitmq",
        "nc 127.0.0.1 5672 -e true",
        f"{CLIENTS} rabbitmq_write",
        f"{CLIENTS} rabbitmq_read",
    ),
    "sqlite": sqlite("/data/app.db", "sqlite:/data"),
    # Its journal is in its container, so it lasts only as long as that does.
    "file": sqlite("/app.db", "./app.db:/app.db"),
}


def load_image(cluster, path):
    """Returns the image's ID, which needs no registry."""
    real_image.write(path)
    cluster.playground.load_image(path, cluster.hosts)
    path.unlink()
    return cluster.engine("w1", "inspect", "-f", "{{.Id}}", real_image.NAME).stdout.strip()


def write_project(image, folder, backups):
    def service(name, program):
        backup = {"to": str(backups), "secret": "backup", "verify": False}
        return {
            "image": image,
            "command": program.command,
            "init": name in {"sqlite", "file"},
            "working_dir": "/data" if name == "redis" else "/",
            "restart": "always",
            "environment": {"MARIADB_ROOT_PASSWORD": "pw", "MARIADB_DATABASE": "shop"},
            "volumes": [program.mount],
            "healthcheck": {"test": program.check.replace("$", "$$"), "interval": "5s"}
            | {"start_period": "5m", "start_interval": "1s"},
            "deploy": {
                "placement": {"constraints": ["node.role==worker"]},
                "x-swarmlet": {"backup": backup},
            },
        }

    services = {name: service(name, program) for name, program in SERVICES.items()}
    volumes = {name: {} for name in SERVICES if name != "file"}
    folder.mkdir()
    (folder / "app.db").touch()
    (folder / "compose.yml").write_text(json.dumps({"services": services, "volumes": volumes}))


class Shop:
    """The project, and the numbers that each of its programs has acknowledged."""

    def __init__(self, cluster, folder):
        self.cluster = cluster
        self.folder = folder
        self.acknowledged = {name: set() for name in SERVICES}
        self._next_number = 0

    def cli(self, *words):
        return self.cluster.swarmlet("m1", *words)

    def compose(self, *words):
        return self.cli("compose", "--project-directory", str(self.folder / "shop"), *words)

    def container(self, name):
        def healthy():
            found = self.cluster.containers(f"shop_{name}")
            return len(found) == 1 and "(healthy)" in found[0]["Status"] and found[0]

        return eventually(healthy, f"{name} is healthy", within=WITHIN)

    def run(self, name, line):
        container = self.container(name)
        return self.cluster.engine(container["Host"], "exec", container["Id"], "sh", "-c", line)

    def stored(self, name):
        return set(self.run(name, SERVICES[name].read).stdout.split())

    def identities(self):
        """Each service's container and host name."""
        return {
            name: (self.container(name)["Id"], self.run(name, "hostname").stdout)
            for name in self.acknowledged
        }

    def lost(self):
        return {name: len(each - self.stored(name)) for name, each in self.acknowledged.items()}

    @contextmanager
    def writes(self):
        """Write to all programs during the block, for as long as their processes last."""
        with ExitStack() as stack:
            logs = {name: self._start_client(name, stack) for name in self.acknowledged}
            for name, log in logs.items():
                eventually(
                    lambda log=log: log.read_text().count("\n") >= 50,
                    f"{name} is written",
                    within=WITHIN,
                )
            yield
        for name, log in logs.items():
            self.acknowledged[name] |= set(filter(str.isdigit, log.read_text().split("\n")[:-1]))

    def _start_client(self, name, stack):
        self._next_number += 10_000
        script = f"seq {self._next_number} {self._next_number + 1000} | {SERVICES[name].write}"
        container = self.container(name)
        engine = self.cluster.playground.layout.host(container["Host"]).engine_socket
        argv = ["docker", "-H", f"unix://{engine}", "exec", container["Id"], "sh", "-c", script]
        log = self.folder / f"{name}.acknowledged"
        output = stack.enter_context(log.open("w"))
        client = subprocess.Popen(argv, stdout=output, stderr=subprocess.DEVNULL)
        stack.enter_context(client)
        stack.callback(client.kill)
        return log

    def crash(self):
        for name in SERVICES:
            self.cluster.engine("w1", "kill", self.container(name)["Id"])

    def restart(self):
        self.compose("restart")

    def stop_and_start(self):
        self.compose("stop")
        self.compose("start")

    def reboot(self):
        self.cluster.playground.kill("w1")
        self.cluster.playground.start("w1")
        self.cluster.wait_all_ready()


@pytest.mark.spoils_cluster
@pytest.mark.timeout(1800)
def test_real_databases_keep_their_writes_their_containers_and_their_names(hosts, tmp_path):
    image = load_image(hosts, tmp_path / "image.tar")
    hosts.docker("m1", "secret", "create", "backup", "-", stdin="RESTIC_PASSWORD=open sesame\n")
    (tmp_path / "backups").mkdir()
    write_project(image, tmp_path / "shop", tmp_path / "backups")
    shop = Shop(hosts, tmp_path)
    shop.cli("node", "update", "--availability=pause", "w2")
    warnings = re.findall(r"(\w+) mounts only the file", shop.compose("up", "--wait").stderr)
    assert warnings == ["shop_file"]
    shop.cli("node", "activate", "w2")
    shop.run("mongodb", f"{CLIENTS} mongodb_initiate")
    first = shop.identities()

    for step in (shop.crash, shop.restart, shop.stop_and_start, shop.reboot):
        with shop.writes():
            step()
        assert not any(shop.lost().values()), (step.__name__, shop.lost())
        assert shop.identities() == first, step.__name__
    counts = {"file": len(shop.acknowledged.pop("file"))}

    with shop.writes():
        assert "its journal /app.db-wal" in shop.cli("node", "drain", "--wait", "w1").stderr
        assert all(hosts.running(f"shop_{name}") for name in SERVICES)
    assert not any(shop.lost().values()), shop.lost()

    for name in shop.acknowledged:
        counts[name] = len(shop.acknowledged[name])
    before_backup = {name: set(numbers) for name, numbers in shop.acknowledged.items()}
    with shop.writes():
        for name in before_backup:
            shop.cli("volume", "backup", f"shop_{name}")
    for name, numbers in before_backup.items():
        shop.run(name, f"echo 1 | {SERVICES[name].write}")
        assert "1" in shop.stored(name)
        shop.cli("volume", "restore", "--yes", f"shop_{name}")
        assert numbers <= shop.stored(name)
        assert "1" not in shop.stored(name)
        assert shop.run(name, "hostname").stdout == first[name][1]
    print(f"acknowledged writes, of which none was lost: {counts}")  # noqa: T201
