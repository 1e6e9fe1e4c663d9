"""Viewers and deployers use the stock client and our commands on a real cluster."""

import base64
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from swarmlet.client.api import Client, TlsAddress

from tests.e2e.cluster import Cluster, eventually, swarmlet

HOSTS = (2, 1)

VALUE = "hunter2"

STACK = f"""
version: "3.8"
services:
  web:
    image: busybox:lab
    command: [sh, -c, "echo started; exec sleep 3600"]
    stop_grace_period: 0s
    environment: {{PASSWORD: {VALUE}}}
    secrets: [key]
    configs: [settings]
    volumes: ["data:/data"]
    deploy: {{update_config: {{monitor: 100ms}}, rollback_config: {{monitor: 100ms}}}}
secrets: {{key: {{file: value}}}}
configs: {{settings: {{file: value}}}}
volumes: {{data: {{}}}}
"""


class RemoteUser:
    """A client with its own certificate, which uses the API of the second manager."""

    def __init__(self, cluster: Cluster, folder: Path, name: str, *rights: str) -> None:
        self.certs, self.address = folder / name, cluster.address("m2")
        cluster.swarmlet("m1", "client", "create", name, "--out", str(self.certs), *rights)
        host = f"tcp://{self.address}:2376"
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.certs),
            "DOCKER_HOST": host,
            "DOCKER_TLS_VERIFY": "1",
            "DOCKER_CERT_PATH": str(self.certs),
            "SWARMLET_HOST": host,
        }
        eventually(lambda: self.api.get("/swarmlet/whoami"), "the client on the second manager")

    @property
    def api(self) -> Client:
        return Client(TlsAddress(self.address, 2376, self.certs))

    def docker(self, *words: str, status: int = 0) -> str:
        return run(self.environment, "docker", *words, status=status)

    def swarmlet(self, *words: str, status: int = 0) -> str:
        done = swarmlet(*words, check=False, environ=self.environment)
        assert done.returncode == status, done
        return done.stdout + done.stderr


def run(environment: dict[str, str], *argv: str, status: int = 0, stdin: bytes = b"") -> str:
    """The output and the errors of a command, which must end with ``status``."""
    done = subprocess.run(
        argv, env=environment, input=stdin, capture_output=True, timeout=120, check=False
    )
    text = (done.stdout + done.stderr).decode()
    assert done.returncode == status, text
    return text


@pytest.fixture(scope="module")
def folder(hosts, tmp_path_factory):
    """A stack file, which an admin has deployed as the stack bank."""
    path = tmp_path_factory.mktemp("access")
    (path / "stack.yml").write_text(STACK)
    (path / "value").write_text(VALUE)
    hosts.swarmlet("m1", "update", "--remote-access")
    hosts.docker("m1", "stack", "deploy", "-c", str(path / "stack.yml"), "bank")
    hosts.wait_running("bank_web", 1)
    return path


@pytest.fixture(scope="module")
def deployer(hosts, folder):
    """A deployer, which has deployed its stack shop with the stock client."""
    user = RemoteUser(hosts, folder, "ci", "--role", "deployer", "--stack", "shop")
    user.docker("stack", "deploy", "-c", str(folder / "stack.yml"), "shop")
    hosts.wait_running("shop_web", 1)
    return user


def container(hosts: Cluster, service: str) -> str:
    return hosts.wait_running(service, 1)[0]["Status"]["ContainerStatus"]["ContainerID"]


def test_a_deployer_enters_its_task_on_another_node_and_no_other(hosts, deployer, tmp_path):
    own, foreign = container(hosts, "shop_web"), container(hosts, "bank_web")
    assert deployer.docker("exec", own[:12], "cat", "/run/secrets/key") == VALUE
    assert deployer.swarmlet("exec", "shop_web", "cat", "/settings") == VALUE
    (tmp_path / "note").write_text("copied")
    deployer.docker("cp", str(tmp_path / "note"), f"{own}:/data/")
    deployer.docker("cp", f"{own}:/data/note", str(tmp_path / "back"))
    assert (tmp_path / "back").read_text() == "copied"
    assert "Privileged" in deployer.docker("exec", "--privileged", own, "true", status=1)
    for words in (
        ("exec", foreign, "true"),
        ("logs", foreign),
        ("cp", f"{foreign}:/settings", "-"),
    ):
        assert "No such container" in deployer.docker(*words, status=1)


def test_a_deployer_neither_sees_nor_changes_the_rest_of_the_cluster(hosts, deployer, folder):
    before = hosts.get("m1", "/services")
    for noun in ("stack", "service", "secret", "config", "network"):
        listed = deployer.docker(noun, "ls")
        assert "shop" in listed
        assert "bank" not in listed
    assert "bank" not in deployer.swarmlet("volume", "ls")
    assert "not found" in deployer.docker("service", "rm", "bank_web", status=1)
    moved = ("--label-add", "com.docker.stack.namespace=bank")
    assert "another stack" in deployer.docker("service", "update", *moved, "shop_web", status=1)
    stack = ("stack", "deploy", "-c", str(folder / "stack.yml"), "bank")
    assert "client ci" in deployer.docker(*stack, status=1)
    assert "client ci" in deployer.swarmlet(*stack, status=7)
    for words in (
        ("swarm", "join-token", "worker"),
        ("swarm", "unlock-key"),
        ("create", "busybox:lab"),
        ("volume", "create", "shop_x"),
        ("node", "update", "--availability", "drain", "w1"),
    ):
        assert "needs an admin" in deployer.docker(*words, status=1)
    assert hosts.get("m1", "/services") == before


@pytest.mark.parametrize("stacks", [(), ("--stack", "shop")], ids=["all", "shop"])
def test_a_viewer_sees_state_and_logs_but_no_environment_values(hosts, deployer, folder, stacks):
    viewer = RemoteUser(hosts, folder, f"viewer{len(stacks)}", "--role", "viewer", *stacks)
    own = container(hosts, "shop_web")
    assert "started" in viewer.docker("service", "logs", "shop_web")
    assert "started" in viewer.docker("logs", own)
    assert "shop_web" in viewer.docker("stats", "--no-stream", own)
    shown = viewer.docker("inspect", "shop_web", own, hosts.running("shop_web")[0]["ID"])
    shown += viewer.docker("config", "inspect", "--pretty", "shop_settings")
    shown += viewer.docker("info") + viewer.docker("events", "--since", "1", "--until", "0s")
    shown += viewer.swarmlet("service", "history", "shop_web")
    shown += viewer.swarmlet("top", "--once", "--view", "services")
    assert "PASSWORD=" in shown
    assert VALUE not in shown
    assert ("bank" in shown) == (not stacks)
    for words in (("service", "scale", "shop_web=2"), ("exec", own, "true")):
        assert "is a viewer" in viewer.docker(*words, status=1)


def test_a_deployer_scales_and_rolls_back(hosts, deployer):
    deployer.docker("service", "scale", "--detach", "shop_web=2")
    hosts.wait_running("shop_web", 2)
    deployer.docker("service", "rollback", "--detach", "shop_web")
    hosts.wait_running("shop_web", 1)


def test_a_pipeline_builds_deploys_rolls_back_and_removes_with_only_a_credential_variable(
    hosts, folder, tmp_path
):
    rights = ("--role", "deployer", "--stack", "blog", "--credential")
    credential = hosts.swarmlet("m1", "client", "create", "pipeline", *rights).stdout.strip()
    runner = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    engine = f"unix://{hosts.playground.layout.host('m1').engine_socket}"
    environment = runner | {"SWARMLET_CREDENTIAL": credential, "DOCKER_HOST": engine}

    def swarmlet(*words: str) -> str:
        return run(environment, sys.executable, "-m", "swarmlet", *words)

    (tmp_path / "Dockerfile").write_text("FROM busybox:lab\nLABEL built=yes\n")
    (tmp_path / "value").write_text(VALUE)
    for text in (STACK, STACK.replace(VALUE, "changed")):
        (tmp_path / "stack.yml").write_text(text.replace("image: busybox:lab", "build: ."))
        swarmlet("stack", "deploy", "--build", "-c", str(tmp_path / "stack.yml"), "blog")
    repeated = swarmlet("stack", "deploy", "--build", "-c", str(tmp_path / "stack.yml"), "blog")
    assert "blog_web  unchanged" in repeated
    swarmlet("stack", "rollback", "blog")
    assert VALUE in swarmlet("exec", "blog_web", "env")
    assert "blog_web" in swarmlet("image", "ls")

    run(runner, "docker", "context", "import", "ci", "-", stdin=base64.b64decode(credential))
    listed = run(runner, "docker", "--context", "ci", "stack", "ls", "--format", "{{.Name}}")
    assert listed.split() == ["blog"]

    swarmlet("stack", "rm", "--volumes", "--yes", "blog")
    assert "blog" not in json.dumps(hosts.get("m1", "/swarmlet/volumes"))
    assert not list(tmp_path.glob("swarmlet-*")), "the unpacked key stays"


def test_changed_rights_end_open_streams_on_another_manager(hosts, deployer, folder, defer):
    user = RemoteUser(hosts, folder, "leaver", "--role", "deployer", "--stack", "shop")
    own = container(hosts, "shop_web")
    streams = []
    for words in (
        ("exec", own, "sh", "-c", "echo in; exec sleep 3600"),
        ("service", "logs", "--follow", "shop_web"),
        ("events", "--since", "1"),
    ):
        stream = subprocess.Popen(["docker", *words], env=user.environment, stdout=subprocess.PIPE)
        defer(stream.communicate)
        defer(stream.kill)
        assert stream.stdout.readline()
        streams.append(stream)
    hosts.swarmlet("m1", "client", "update", "leaver", "--role", "viewer")
    eventually(lambda: all(s.poll() is not None for s in streams), "the end of the streams")
    assert "is a viewer" in user.docker("exec", own, "true", status=1)


@pytest.mark.spoils_cluster
def test_a_deployer_removes_its_stack_with_the_stock_client(hosts, deployer):
    deployer.docker("stack", "rm", "shop")
    for kind in ("services", "secrets", "configs", "networks"):
        listed = json.dumps(hosts.get("m1", f"/{kind}"))
        assert "shop" not in listed
        assert "bank" in listed
