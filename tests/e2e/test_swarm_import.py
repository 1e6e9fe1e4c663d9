"""``swarmlet import`` takes over a real Docker Swarm on the hosts m1 and w1.

The hosts m2 and w2 are the other machines. Images name a closed port on loopback as their
registry, because Swarm tries to pull each one.
"""

import hashlib
import random
import subprocess
import sys
from pathlib import Path

import pytest
from swarmlet.client.api import Client
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e import postgres
from tests.e2e.cluster import eventually

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not postgres.HOME.exists(), reason="needs PostgreSQL"),
]

HOSTS = (2, 2)
OPTIONS = PlaygroundOptions(init=False)

BUSYBOX, POSTGRES = "127.0.0.1:1/busybox:lab", "127.0.0.1:1/postgres:lab"
SECRET = b"plain-marker" + random.Random(1).randbytes(499_000)
IDLE = f'image: "{BUSYBOX}", init: true, command: [sleep, "9999"]'
STACKS = {
    "db": f"""
services:
  pg:
    image: {POSTGRES}
    stop_signal: SIGINT
    volumes: ["data:/var/lib/postgresql/data"]
    deploy: {{placement: {{constraints: [node.labels.disk == ssd]}}}}
volumes: {{data: {{}}}}
""",
    "web": f"""
services:
  site:
    image: {BUSYBOX}
    init: true
    command: [httpd, -f, -h, /www]
    ports: ["8080:80", "81"]
    networks: [public]
    secrets: [key]
    configs: [{{source: page, target: /www/index.html}}]
    deploy: {{placement: {{constraints: [node.hostname == m1]}}}}
networks: {{public: {{external: true}}}}
secrets: {{key: {{file: ./key}}}}
configs: {{page: {{file: ./page}}}}
""",
    "slots": f"""
services:
  shard: {{{IDLE}, volumes: ["data:/data"], deploy: {{replicas: 4}}}}
volumes: {{data: {{name: "shard-{{{{.Task.Slot}}}}"}}}}
""",
    "agents": f"""
services:
  agent: {{{IDLE}, volumes: ["state:/data"], deploy: {{mode: global}}}}
volumes: {{state: {{}}}}
""",
    "off": f"""
services:
  old: {{{IDLE}, volumes: ["data:/data"], deploy: {{replicas: 0}}}}
volumes: {{data: {{}}}}
""",
}


class Lab:
    def __init__(self, hosts, folder):
        self.hosts, self.folder = hosts, folder
        self.source = f"unix://{hosts.playground.host('m1').engine_socket}"
        self.swarm = Client(hosts.playground.host("m1").engine_socket)

    def form(self, manager, worker, port, *options):
        listen = ("--listen-addr", f"0.0.0.0:{port}")
        address = self.hosts.address(manager)
        self.hosts.swarmlet(manager, "init", "--advertise-addr", address, *listen, *options)
        self.hosts.use_patient_timers(manager)
        token = self.hosts.token(host=manager)
        self.hosts.swarmlet(worker, "join", "--token", token, *listen, f"{address}:{port}")
        self.hosts.wait_all_ready(manager, worker, at=manager)

    def run_import(self, manager, *words, check=True):
        cluster = f"unix://{self.hosts.playground.host(manager).socket}"
        argv = [sys.executable, "-m", "swarmlet", "-H", cluster, "import", self.source, "--yes"]
        done = subprocess.run([*argv, *words], capture_output=True, text=True, check=False)
        assert not (check and done.returncode), done.stdout + done.stderr
        return done

    def deploy_to_swarm(self, name, check=True):
        words = ("deploy", "--resolve-image", "never", "-c", str(self.folder / f"{name}.yml"), name)
        return self.hosts.engine("m1", "stack", *words, check=check)

    def containers(self, service):
        """The running containers of a service, on either side, with their hosts."""
        label = f"label=com.docker.swarm.service.name={service}"
        return sorted(
            (host, ident)
            for host in self.hosts.hosts
            for ident in self.hosts.engine(host, "ps", "-q", "-f", label).stdout.split()
        )

    def execute(self, service, *words):
        places = self.containers(service)
        return [self.hosts.engine(host, "exec", ident, *words).stdout for host, ident in places]

    def sql(self, query):
        def answer():
            [(host, ident)] = self.containers("db_pg")
            done = self.hosts.engine(host, "exec", ident, "psql", "-Atc", query, check=False)
            return done.returncode == 0 and done.stdout.strip()

        eventually(lambda: self.containers("db_pg"), "the database has a container")
        return eventually(answer, query)

    def volume(self, host, name):
        words = ("volume", "inspect", "-f", "{{.Mountpoint}}", name)
        return Path(self.hosts.engine(host, *words).stdout.strip())

    def names(self, client):
        kinds = ("services", "secrets", "configs", "networks")
        return {item.get("Spec", item)["Name"] for kind in kinds for item in client.get(f"/{kind}")}

    def check_data(self):
        slots = self.execute("slots_shard", "sh", "-c", "cat /data/*")
        assert sorted(slots) == ["shard-1", "shard-2", "shard-3", "shard-4"]
        assert self.execute("agents_agent", "cat", "/data/host") == ["m1", "w1"]
        [digest] = self.execute("web_site", "sha256sum", "/run/secrets/key")
        assert digest.split()[0] == hashlib.sha256(SECRET).hexdigest()

    def wait_page(self, host):
        command = ["curl", "-sm", "2", "--noproxy", "*", f"http://{self.hosts.address(host)}:8080"]
        eventually(
            lambda: subprocess.run(command, capture_output=True, check=False).stdout == b"hello",
            f"{host} serves the page",
        )


@pytest.fixture(scope="module")
def lab(hosts, tmp_path_factory):
    lab = Lab(hosts, folder := tmp_path_factory.mktemp("stacks"))
    hosts.engine("m1", "swarm", "init", "--advertise-addr", hosts.address("m1"))
    token = lab.swarm.get("/swarm")["JoinTokens"]["Worker"]
    hosts.engine("w1", "swarm", "join", "--token", token, hosts.address("m1"))
    hosts.engine("m1", "node", "update", "--label-add", "disk=ssd", "w1")
    for host in ("m1", "w1"):
        hosts.engine(host, "tag", "busybox:lab", BUSYBOX)
    postgres.write_root(folder / "root.tar")
    hosts.engine("w1", "import", *postgres.CHANGES, str(folder / "root.tar"), POSTGRES)
    hosts.engine("m1", "network", "create", "-d", "overlay", "--attachable", "public")
    (folder / "key").write_bytes(SECRET)
    (folder / "page").write_text("hello")
    for name, text in STACKS.items():
        file, whole = folder / f"{name}.yml", f'version: "3.8"{text}'
        file.write_text(whole.replace("replicas: 4", "replicas: 2"))
        lab.deploy_to_swarm(name)
        file.write_text(whole)
    job = ("--name", "migrate", "--mode", "replicated-job", "--no-resolve-image", "-d")
    hosts.engine("m1", "service", "create", *job, BUSYBOX, "true")
    for service, count in {"slots_shard": 2, "agents_agent": 2, "web_site": 1}.items():
        eventually(lambda s=service, c=count: len(lab.containers(s)) == c, f"{service} runs")
    # Three slots on one node and one on the other, which the Swarm would not choose by itself.
    hosts.engine("m1", "node", "update", "--availability", "pause", "m1")
    hosts.engine("m1", "service", "scale", "-d", "slots_shard=4")
    eventually(lambda: len(lab.containers("slots_shard")) == 4, "all slots run")
    hosts.engine("m1", "node", "update", "--availability", "active", "m1")
    lab.sql("create table t as select generate_series(1, 5000) id")
    for host in ("m1", "w1"):
        (lab.volume(host, "agents_state") / "host").write_text(host)
        for name in hosts.engine(host, "volume", "ls", "-qf", "name=shard").stdout.split():
            (lab.volume(host, name) / "slot").write_text(name)
        hosts.engine(host, "volume", "create", "off_data")
    (lab.volume("w1", "off_data") / "kept").write_text("kept")
    hosts.engine("m1", "volume", "create", "db_data")  # as an earlier placement leaves it
    (lab.volume("m1", "db_data") / "stale").write_text("stale")
    return lab


def deploy_again(lab, manager):
    """Deploy the old stack files with both clients, and check that no task is replaced."""
    client = lab.hosts.client(manager)

    def tasks():
        return {task["ID"] for task in client.get("/tasks") if task["DesiredState"] == "running"}

    before = tasks()
    for name in STACKS:
        words = ("deploy", "--resolve-image", "never", "-c", str(lab.folder / f"{name}.yml"), name)
        lab.hosts.docker(manager, "stack", *words)
        lab.hosts.swarmlet(manager, "stack", *words)
    assert tasks() == before


def test_import_to_other_machines_and_its_undo_keep_all_database_rows(lab):
    hosts, cluster = lab.hosts, lab.hosts.client("m2")
    lab.form("m2", "w2", 2377)
    before = lab.names(lab.swarm), lab.names(cluster), lab.containers("db_pg")
    hosts.engine("w2", "volume", "create", "db_data")
    (other := lab.volume("w2", "db_data") / "other").write_text("other")

    report = lab.run_import("m2", check=False)

    assert report.returncode == 8, report
    assert "refused: volume db_data: node w2 has other data of this name" in report.stdout
    assert (lab.names(lab.swarm), lab.names(cluster), lab.containers("db_pg")) == before

    other.unlink()
    lab.run_import("m2")

    assert [host for host, _ in lab.containers("db_pg")] == ["w2"]
    assert lab.sql("select count(*) from t") == "5000"
    lab.check_data()
    lab.wait_page("w2")
    assert (lab.volume("w2", "off_data") / "kept").read_text() == "kept"
    assert not hosts.get("m2", "/tasks", service="migrate")
    deploy_again(lab, "m2")
    assert cluster.get("/swarmlet/volumes/db_data")["Node"] == "w2"

    lab.sql("insert into t values (0)")
    lab.run_import("m2", "--undo")

    assert [host for host, _ in lab.containers("db_pg")] == ["w1"]
    assert lab.sql("delete from t where id = 0") == "DELETE 1"
    lab.check_data()
    assert lab.names(lab.swarm) == before[0]
    assert not cluster.get("/services")
    assert {node["Spec"]["Availability"] for node in lab.swarm.get("/nodes")} == {"active"}
    assert hosts.engine("m1", "stack", "services", "-q", "db").stdout


@pytest.mark.spoils_cluster
def test_import_on_the_same_machines_ends_with_leaving_the_swarm(lab):
    hosts = lab.hosts
    lab.form("m1", "w1", 2378, "--data-path-port", "4790")
    ports = lab.swarm.get("/services/web_site")["Endpoint"]["Ports"]

    lab.run_import("m1")
    running = lab.containers("db_pg")
    lab.wait_page("w1")

    assert "name conflicts" in lab.deploy_to_swarm("db", check=False).stderr
    for words in ("rollback db_pg", "scale db_pg=2", "update --force --no-resolve-image db_pg"):
        hosts.engine("m1", "service", *words.split(), "-d")
        placement = lab.swarm.get("/services/db_pg")["Spec"]["TaskTemplate"]["Placement"]
        assert placement["Constraints"] == ["node.id==stopped-by-swarmlet-import"], words

    lab.run_import("m1", "--finish")

    assert lab.swarm.get("/info")["Swarm"]["LocalNodeState"] == "inactive"
    assert lab.containers("db_pg") == running
    assert lab.sql("select count(*) from t") == "5000"
    assert hosts.get("m1", "/services/web_site")["Endpoint"]["Ports"] == ports
    assert (lab.volume("m1", "db_data") / "stale").exists()
    lab.check_data()
    lab.wait_page("w1")
    plain = ("run", "--rm", "--network", "public", BUSYBOX, "wget", "-qO-", "web_site")
    assert hosts.docker("m1", *plain).stdout == "hello"
    deploy_again(lab, "m1")
