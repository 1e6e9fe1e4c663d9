"""MariaDB, Redis and SQLite in a Compose project lose no write that they have acknowledged.

Clients write to them during a crash, a restart, a reboot, a drain and a backup. ``pytest -s``
prints the counts for docs/trust.md.
"""

import json
import re
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from scripts.practice_hosts import images

from tests.e2e.cluster import eventually
from tests.e2e.volumes import test_dump

#: Redis is one program under several names. This one's package starts no system service.
REDIS = "redis-check-rdb"
PROGRAMS = ("mariadbd", "mariadb", "sqlite3", "redis-cli", REDIS, "restic")

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}"),
]

#: Managers and workers of its playground. The programs run only on workers.
HOSTS = (1, 2)

WITHIN = 180
MARIADB = f"{test_dump.CLIENT} -e"


class Program(NamedTuple):
    """Shell lines for a program. ``write`` stores the number ``$n``, and ``read`` lists all."""

    command: str
    mount: str
    write: str
    read: str


def sqlite(path, mount):
    client = f"sqlite3 -cmd '.timeout 5000' {path}"
    # Like any application, it keeps its database open.
    setup = "pragma journal_mode=wal; create table if not exists t (n); select count(*) from t;"
    return Program(
        f"{{ echo '{setup}'; sleep 9000; }} | sqlite3 {path}",
        mount,
        f'{client} "insert into t values ($n)"',
        f"{client} 'select n from t'",
    )


SERVICES = {
    "mariadb": Program(
        "exec sh /start",
        "mariadb:/var/lib/mysql",
        f'{MARIADB} "create table if not exists t (n bigint); insert into t values ($n)"',
        f"{MARIADB} 'create table if not exists t (n bigint); select n from t'",
    ),
    "redis": Program(
        "exec redis-server --dir /data --appendonly yes --appendfsync always",
        "redis:/data",
        'test "$(redis-cli sadd t $n)" = 1',
        "redis-cli -e smembers t",
    ),
    "sqlite": sqlite("/data/app.db", "sqlite:/data"),
    # Its journal is in its container, so it lasts only as long as that does.
    "file": sqlite("/app.db", "./app.db:/app.db"),
}


def load_images(cluster, folder):
    test_dump.write_image(folder / "mariadb.tar")
    files = {Path("/bin", name): Path(shutil.which(name)) for name in ("sqlite3", "redis-cli")}
    files[Path("/bin/redis-server")] = Path(shutil.which(REDIS))
    files |= {library: library for library in images.libraries(list(files.values()))}
    root = images.root_archive(files, re.compile("^$"), {}, {"data": 0})
    (folder / "small.tar").write_bytes(images.build_archive(root, ["small:lab"], {}))
    for name in ("mariadb.tar", "small.tar"):
        cluster.playground.load_image(folder / name, cluster.hosts)


def write_project(cluster, folder, backups):
    def service(name, program):
        image = test_dump.IMAGE if name == "mariadb" else "small:lab"
        backup = {"to": str(backups), "secret": "backup", "verify": False}
        return {
            # An image's ID needs no registry.
            "image": cluster.engine("m1", "inspect", "-f", "{{.Id}}", image).stdout.strip(),
            "command": ["sh", "-c", program.command],
            "init": True,
            "restart": "always",
            "environment": {"MARIADB_ROOT_PASSWORD": "pw"},
            "volumes": [program.mount],
            "healthcheck": {"test": program.read.replace("$", "$$"), "interval": "2s"}
            | {"start_period": "5m", "start_interval": "1s"},
            "deploy": {
                "placement": {"constraints": ["node.role==worker"]},
                "x-swarmlet": {"backup": backup},
            },
        }

    services = {name: service(name, program) for name, program in SERVICES.items()}
    volumes = {name: {} for name in ("mariadb", "redis", "sqlite")}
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
                eventually(lambda log=log: log.read_text().count("\n") >= 50, f"{name} is written")
            yield
        for name, log in logs.items():
            self.acknowledged[name] |= set(filter(str.isdigit, log.read_text().split("\n")[:-1]))

    def _start_client(self, name, stack):
        self._next_number += 10_000
        numbers = f"$(seq {self._next_number} {self._next_number + 1000})"
        script = f"for n in {numbers}; do {SERVICES[name].write} && echo $n; sleep 0.1; done"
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
@pytest.mark.timeout(1200)
def test_real_databases_keep_their_writes_their_containers_and_their_names(hosts, tmp_path):
    load_images(hosts, tmp_path)
    hosts.docker("m1", "secret", "create", "backup", "-", stdin="RESTIC_PASSWORD=open sesame\n")
    (tmp_path / "backups").mkdir()
    write_project(hosts, tmp_path / "shop", tmp_path / "backups")
    shop = Shop(hosts, tmp_path)
    shop.cli("node", "update", "--availability=pause", "w2")
    warnings = re.findall(r"(\w+) mounts only the file", shop.compose("up", "--wait").stderr)
    assert warnings == ["shop_file"]
    shop.cli("node", "activate", "w2")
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
        shop.run(name, f"n=1; {SERVICES[name].write}")
        shop.cli("volume", "restore", "--yes", f"shop_{name}")
        assert numbers <= shop.stored(name)
        assert "1" not in shop.stored(name)
        assert shop.run(name, "hostname").stdout == first[name][1]
    print(f"acknowledged writes, of which none was lost: {counts}")  # noqa: T201
