"""``run``, ``exec --image``, ``cp`` and ``forward``, through a manager to a worker's engine."""

import io
import json
import signal
import socket
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from swarmlet.control.one_offs import MOST_EXPENDABLE
from swarmlet.playground import images

from tests.e2e.cluster import IMAGE, eventually
from tests.e2e.terminal import exit_status_of_a_shell
from tests.e2e.test_services import fetch

HOSTS = (1, 1)

#: ``web`` crashes at its start. ``db`` has no shell, echoes at port 7, and admits only ``web``.
STACK = """
services:
  web:
    image: busybox:lab
    command: [sh, -c, "exit 1"]
    environment: {COLOUR: red}
    secrets: [key]
    networks: [default, back]
    volumes: ["uploads:/uploads"]
    stop_grace_period: 2s
    deploy:
      restart_policy: {delay: 1h}
      placement: {constraints: [node.role == worker]}
  db:
    image: bare:1
    command: [nc, -ll, -p, "7", -e, /busybox, cat]
    networks: [back]
    volumes: ["data:/data"]
    stop_grace_period: 0s
    deploy:
      labels: {swarmlet.policy.from: web}
      placement: {constraints: [node.role == worker]}
      update_config: {monitor: 100ms}
networks: {back: {}}
secrets: {key: {file: key}}
volumes: {data: {}, uploads: {}}
"""

WAITS = "trap 'echo stopped >> /uploads/log; exit 3' TERM; echo up; sleep 600 & wait"


def bare_image(path: Path) -> Path:
    """An image without a shell, whose data is in ``/data``."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        archive.add(images.BUSYBOX.resolve(), "busybox")
    settings = {"Entrypoint": ["/busybox"], "Volumes": {"/data": {}}}
    path.write_bytes(images.build_archive(layer.getvalue(), ["bare:1"], settings))
    return path


@pytest.fixture(scope="module")
def shop(hosts, tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    hosts.engine("w1", "load", "-i", str(bare_image(folder / "bare.tar")))
    (folder / "key").write_text("s3cret")
    (folder / "shop.yml").write_text(STACK)
    file = str(folder / "shop.yml")
    hosts.swarmlet("m1", "stack", "deploy", "-d", "--resolve-image=never", "-c", file, "shop")
    hosts.wait_running("shop_db", 1)
    eventually(
        lambda: any(t["Status"]["State"] == "failed" for t in hosts.tasks("shop_web")), "a crash"
    )
    return hosts


def ours(cluster) -> list[str]:
    return [sys.executable, "-m", "swarmlet", "-H", f"unix://{cluster.client('m1').path}"]


@contextmanager
def running(cluster, *words: str):
    """Start our command line, and yield it with the first line that it prints."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*ours(cluster), *words], text=True, **pipes) as process:
        try:
            line = process.stdout.readline()
            assert line, process.stderr.read()
            yield process, line
        finally:
            process.kill()


def one_offs(cluster) -> list[str]:
    return cluster.engine("w1", "ps", "-aq", "--filter=label=swarmlet.one-off").stdout.split()


def records(cluster) -> list[object]:
    network = cluster.client("m1").get("/networks/shop_back", {"verbose": "true"})
    return network["Services"].get("", {}).get("Tasks", [])


def test_a_one_off_of_a_crashing_service_has_its_settings_and_leaves_nothing(shop):
    script = (
        "echo $COLOUR $EXTRA $(cat /run/secrets/key) $(echo db | nc db 7); "
        "cat > /uploads/in; wc -c < /uploads/in; echo oops >&2; exit 7"
    )
    words = ("run", "--rm", "-e", "EXTRA={{x}}", "shop_web", "--", "sh", "-c", script)
    done = shop.swarmlet("m1", *words, check=False, stdin="x" * 3_000_000)
    assert (done.returncode, done.stdout) == (7, "red {{x}} s3cret db\n3000000\n"), done.stderr
    assert done.stderr.endswith("oops\n")
    assert (one_offs(shop), records(shop)) == ([], [])
    missing = shop.swarmlet("m1", "run", "shop_web", "no-such-program", check=False)
    assert (missing.returncode, one_offs(shop)) == (127, [])
    assert "no-such-program" in missing.stderr
    assert exit_status_of_a_shell(shop, "m1", "shop_web", client=(*ours(shop), "run")) == 5


def test_a_one_off_is_not_in_its_services_dns_and_is_stopped_and_removed_at_ctrl_c(shop):
    with running(shop, "run", "shop_web", "sh", "-c", WAITS) as (process, _):
        [record] = records(shop)
        names = shop.swarmlet(
            "m1", "exec", "shop_db", "/busybox", "nslookup", "tasks.web", check=False
        )
        assert record["EndpointIP"] not in names.stdout
        assert "shop_web.run" not in shop.swarmlet("m1", "volume", "ls").stderr
        process.send_signal(signal.SIGINT)
        assert process.wait(timeout=60) == 130
        assert "was stopped and removed" in process.stderr.read()
    assert one_offs(shop) == []


def test_a_one_off_whose_client_is_killed_gets_a_signal_but_no_end_of_input(shop):
    script = (
        "trap 'echo signal > /uploads/end; exit' TERM; echo up; read x; echo EOF > /uploads/end"
    )
    with running(shop, "run", "shop_web", "sh", "-c", script):
        pass
    eventually(lambda: not one_offs(shop) and not records(shop), "it is gone")
    assert shop.swarmlet("m1", "run", "shop_web", "cat", "/uploads/end").stdout == "signal\n"


def test_the_data_of_a_running_database_is_read_only_unless_the_user_insists(shop):
    refused = shop.swarmlet("m1", "run", "shop_db", "touch", "/data/x", check=False)
    assert refused.returncode == 1
    assert "read-only in this one-off: shop_data" in refused.stderr
    shop.swarmlet("m1", "run", "--write-volumes", "shop_db", "touch", "/data/x")
    assert "x" in shop.swarmlet("m1", "exec", "shop_db", "/busybox", "ls", "/data").stdout.split()


@pytest.mark.release
def test_a_one_off_and_a_task_start_no_postgres_beside_one_in_another_container(shop):
    server = ("sh", "-c", "postgres || exec sleep 600")  # the node reads only the command
    settings = ("--init", "--env", "PGDATA=/pg", "--mount", "source=pg,target=/pg", IMAGE, *server)
    shop.engine("w1", "run", "-d", "--name", "plain", *settings)
    place = ("--constraint", "node.role==worker")
    shop.docker(
        "m1", "service", "create", "-d", "--no-resolve-image", "--name", "pg", *place, *settings
    )
    eventually(
        lambda: any("plain, which runs PostgreSQL" in str(t["Status"]) for t in shop.tasks("pg")),
        "the task waits",
    )
    shop.engine("w1", "rm", "-f", "plain")
    shop.wait_running("pg", 1)
    refused = shop.swarmlet("m1", "run", "--write-volumes", "pg", check=False)
    assert "a second server would destroy the data" in refused.stderr
    shop.docker("m1", "service", "rm", "pg")


def test_a_debug_container_sees_the_processes_files_and_ports_of_a_task_without_a_shell(shop):
    script = "cat /proc/1/comm; ls /proc/1/root/busybox; echo hi | nc 127.0.0.1 7; exit 4"
    words = ("exec", "--image", IMAGE, "shop_db", "sh", "-c", script)
    done = shop.swarmlet("m1", *words, check=False)
    assert (done.returncode, done.stdout) == (4, "busybox\n/proc/1/root/busybox\nhi\n"), done.stderr
    assert one_offs(shop) == []


def test_cp_copies_folders_in_and_out_of_a_task_without_a_shell(shop, tmp_path):
    source = tmp_path / "site"
    (source / "css").mkdir(parents=True)
    (source / "css/a.css").write_bytes(content := bytes(range(256)) * 4000)
    (source / "link").symlink_to("css/a.css")
    shop.swarmlet("m1", "cp", str(source), "shop_db:/data")
    shop.swarmlet("m1", "cp", f"{source}/css/.", "shop_db:/data/site")
    shop.swarmlet("m1", "cp", "shop_db:/data/site", str(tmp_path / "back"))
    assert sorted(path.name for path in (tmp_path / "back").iterdir()) == ["a.css", "css", "link"]
    assert (tmp_path / "back/link").read_bytes() == content
    shop.swarmlet("m1", "cp", "-L", "shop_db:/data/site/link", str(tmp_path))
    assert not (tmp_path / "link").is_symlink()
    assert (tmp_path / "link").read_bytes() == content
    missing = shop.swarmlet("m1", "cp", str(source), "shop_db:/no/folder", check=False)
    assert missing.returncode == 3, missing.stderr


def accepted(port: int) -> socket.socket:
    """A connection that nc has accepted. Its queue holds two, and the kernel may reset more."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=60)
    connection.sendall(b"?")
    assert connection.recv(1) == b"?"
    return connection


def echo(connection: socket.socket, data: bytes) -> bytes:
    with connection:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        return connection.makefile("rb").read()


def test_forward_carries_many_connections_and_follows_a_new_task(shop):
    with running(shop, "forward", "shop_db", "0:7") as (_, line):
        port = int(line.split()[0].removeprefix("127.0.0.1:"))
        messages = [b"%d " % number * 1000 for number in range(20)]
        connections = [accepted(port) for _ in messages]
        with ThreadPoolExecutor(len(messages)) as pool:
            assert list(pool.map(echo, connections, messages)) == messages
        [old] = shop.running("shop_db")
        shop.swarmlet("m1", "service", "update", "--force", "shop_db")
        assert shop.running("shop_db")[0]["ID"] != old["ID"]
        assert echo(accepted(port), b"again") == b"again"


def test_a_deployer_runs_one_offs_within_its_quota_and_all_are_in_the_audit_log(shop, tmp_path):
    shop.swarmlet("m1", "update", "--remote-access")
    rights = ("--role=deployer", "--stack=shop", "--out", str(tmp_path))
    shop.swarmlet("m1", "client", "create", "ann", *rights)
    ann = ("--certs", str(tmp_path), "-H", f"tcp://{shop.address('m1')}:2376")
    eventually(lambda: shop.swarmlet("m1", *ann, "client", "whoami"), "the port is open")
    assert shop.swarmlet("m1", *ann, "run", "shop_web", "cat", stdin="hi").stdout == "hi"
    assert (
        shop.swarmlet("m1", *ann, "exec", "--image", IMAGE, "shop_db", "id", "-u").stdout == "0\n"
    )
    shop.swarmlet("m1", "grant", "add", "shop", "--memory=1G")
    assert shop.swarmlet("m1", *ann, "run", "shop_web", "true", check=False).returncode == 7
    shop.swarmlet("m1", "grant", "rm", "shop", "--memory=1G")
    lines = shop.swarmlet("m1", "audit", "--format=json", "-f", "client=ann").stdout.splitlines()
    assert [(e["Action"], e["Stack"], e["Result"]) for e in map(json.loads, lines)] == [
        ("service.run", "shop", "ok"),
        ("task.exec", "shop", "ok"),
        ("service.run", "shop", "refused"),
    ]


def test_a_one_off_is_removed_and_not_started_again_after_its_daemon_has_crashed(shop):
    script = "echo ran >> /uploads/runs; echo up; sleep 600"
    with running(shop, "run", "shop_web", "sh", "-c", script) as (process, _):
        shop.bounce_daemon("w1", kill=True)
        assert process.wait(timeout=60) == 6
        assert "the connection to the one-off was lost" in process.stderr.read()
    eventually(lambda: not one_offs(shop) and not records(shop), "it is gone")
    shop.wait_connected()
    assert shop.swarmlet("m1", "run", "shop_web", "cat", "/uploads/runs").stdout == "ran\n"


PROJECT = """
services:
  app:
    image: busybox:lab
    init: true
    command: [sh, -c, "cp /run/secrets/key /tmp/index.html; exec httpd -f -p 80 -h /tmp"]
    ports: ["8080:80"]
    secrets: [key]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.role == worker]}}
secrets: {key: {file: key}}
volumes: {data: {}}
"""


@pytest.fixture
def compose(shop, tmp_path):
    """Runs a command for the project ``blog``, and removes the project afterwards."""
    (tmp_path / "key").write_text("s3cret")
    (tmp_path / "compose.yml").write_text(PROJECT)

    def run(*words, check=True):
        project = ("compose", "-p", "blog", "-f", str(tmp_path / "compose.yml"))
        return shop.swarmlet("m1", *project, *words, check=check)

    yield run
    run("down", "-v", "--yes")
    eventually(lambda: not one_offs(shop), "its one-offs are gone")


def script(cluster, *words, check=True):
    return cluster.swarmlet("m1", "as-docker", "docker", *words, check=check)


def test_a_script_gets_the_log_and_the_status_of_a_detached_one_off_on_another_node(shop, compose):
    start = ("run", "--pull=never", "-d", "--name=import", "app", "sh", "-c")
    ident = compose(*start, "echo done | tee /data/log; exit 7").stdout.strip()
    assert shop.docker("m1", "wait", ident).stdout == "7\n"
    assert script(shop, "logs", "import").stdout == "done\n"
    listed = script(shop, "ps", "-a", "--filter=label=com.docker.compose.oneoff=True")
    assert "Exited (7)" in listed.stdout
    assert "already in use" in compose(*start, "true", check=False).stderr
    assert "runs once" in script(shop, "start", "import", check=False).stderr
    # What has ended holds nothing up.
    assert shop.client("m1").get("/swarmlet/nodes/w1/budgets")["OneOffs"] == 0
    shop.swarmlet("m1", "volume", "restore", "--yes", "--from=/dev/null", "blog_data")
    script(shop, "rm", "import")
    compose(*start, "sleep 600")
    script(shop, "rm", "-f", "import")
    assert one_offs(shop) == []


@pytest.mark.release
def test_a_script_copies_from_an_ended_one_off_until_it_removes_the_orphans(
    shop, compose, tmp_path
):
    def run(*words):
        project = ("compose", "-p", "blog", "-f", str(tmp_path / "compose.yml"))
        return script(shop, *project, "run", "--pull=never", *words, check=False)

    first = run("--name=tests", "app", "sh", "-c", "echo red | tee /report; exit 7")
    assert (first.returncode, first.stdout) == (7, "red\n"), first.stderr
    script(shop, "cp", "tests:/report", str(tmp_path))
    assert (tmp_path / "report").read_text() == "red\n"
    assert "orphan containers of compose run: tests" in run("--rm", "app", "true").stderr
    assert len(one_offs(shop)) == 1
    for _ in range(MOST_EXPENDABLE + 1):
        assert run("app", "true").returncode == 0
    eventually(lambda: len(one_offs(shop)) == MOST_EXPENDABLE + 1, "the oldest one is gone")
    compose("up", "--pull=never", "--rehearse", "--remove-orphans", check=False)
    assert len(one_offs(shop)) == MOST_EXPENDABLE + 1, "a rehearsal leaves production alone"
    compose("run", "--pull=never", "--remove-orphans", "app", "true")
    assert one_offs(shop) == []
    # The fixture's down -v must get past it.
    assert run("app", "true").returncode == 0


def test_a_detached_one_off_serves_its_services_port_and_outlasts_its_daemon(shop, compose):
    compose("run", "--pull=never", "-d", "--rm", "--service-ports", "--name=debug", "app")

    def page():
        return fetch(shop.address("m1"), 8080)

    eventually(lambda: page() == "s3cret", "it answers at the manager's port")
    assert "has its ports" in compose("start", check=False).stderr
    shop.bounce_daemon("w1", kill=True)
    shop.wait_connected()
    assert compose("exec", "-T", "app", "cat", "/run/secrets/key").stdout == "s3cret"
    eventually(lambda: page() == "s3cret", "it still answers")
    script(shop, "stop", "debug")
    eventually(lambda: not one_offs(shop), "it is removed at its end")
    eventually(lambda: compose("start", check=False).returncode == 0, "the service can start")
    assert "in use by its tasks" in compose("run", "--pull=never", "-P", "app", check=False).stderr
    compose("run", "--pull=never", "-d", "app", "sleep", "600")  # for down to remove


@pytest.mark.spoils_cluster
def test_a_one_off_ends_with_its_service(shop):
    with running(shop, "run", "shop_web", "sh", "-c", WAITS) as (process, _):
        shop.docker("m1", "service", "rm", "shop_web")
        assert process.wait(timeout=60) == 3
        assert "shop_web was removed" in process.stderr.read()
    assert one_offs(shop) == []
