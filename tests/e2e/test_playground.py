"""The playground on the real machine: namespaces, cables, engines, and nothing left behind."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from swarmlet.client.api import Client
from swarmlet.errors import AlreadyExists, FailedPrecondition, InvalidInput, NotFound
from swarmlet.playground import cgroups, images, machine, provision
from swarmlet.playground import playground as playground_module
from swarmlet.playground.cli import playground as cli
from swarmlet.playground.layout import PlaygroundLayout
from swarmlet.playground.playground import Playground, PlaygroundOptions, Wish, default_roots

from tests.e2e.conftest import unique_name
from tests.fakes import swarmletd

ENGINES_ONLY = PlaygroundOptions(daemon=None)
FAKE_DAEMON = PlaygroundOptions(daemon=(sys.executable, swarmletd.__file__))


@pytest.fixture(scope="module")
def lab(make_shared_playground):
    """A shared playground of two hosts without daemons. Tests must undo their changes."""
    return make_shared_playground(managers=1, workers=1, options=ENGINES_ONLY)


@pytest.fixture(scope="module")
def lone(make_shared_playground):
    """One host with a fake daemon; each test leaves it running, without containers."""
    return make_shared_playground(managers=1, workers=0, options=FAKE_DAEMON)


def traces(site: PlaygroundLayout) -> dict[str, list[str]]:
    """Return everything on this machine that belongs to a playground, by kind."""
    mounts = Path("/proc/self/mountinfo").read_text().splitlines()
    rules = [line for f in ("ip", "ip6") for line in machine.run([f"{f}tables", "-S"]).splitlines()]
    tables = machine.run(["nft", "list", "tables"]).splitlines()
    folders = [site.run_dir, site.data_dir, site.state_file]
    groups = [root / site.cgroup for root, _ in cgroups.hierarchies()]
    by_kind = {
        "links": machine.links(site),
        "namespaces": machine.namespaces(site),
        "mounts": [line for line in mounts if f"/{site.name}/" in line],
        "rules": [line for line in rules if site.bridge in line],
        "tables": [line for line in tables if site.filter_table in line],
        "folders": [str(path) for path in [*folders, *groups] if path.exists()],
        "processes": processes(f"/{site.name}/"),
    }
    return {kind: items for kind, items in by_kind.items() if items}


def processes(word: str) -> list[str]:
    """Return the command lines of the living processes that contain a word."""
    lines: list[str] = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = entry.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue  # it ended meanwhile
        if word in line:
            lines.append(line)
    return lines


def connects(address: str, port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((address, port)) == 0


def refuses(address: str) -> bool:
    """Whether a host is alive: its kernel resets a connection to a closed port."""
    with socket.socket() as probe:
        probe.settimeout(1)
        try:
            probe.connect((address, 9))
        except ConnectionRefusedError:
            return True
        except OSError:
            return False
        return True


def eventually(claim: Callable[[], bool]) -> bool:
    """Whether a condition becomes true within 30 seconds."""
    deadline = time.monotonic() + 30
    while not claim():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


def ping(playground: Playground, source: str, target: str) -> bool:
    address = playground.host(target).address
    argv = [str(images.BUSYBOX), "ping", "-c", "1", "-W", "1", address]
    return playground.run(source, *argv, check=False).returncode == 0


def test_a_host_has_its_own_hostname_network_and_engine_and_the_callers_directory(lab):
    assert lab.run("w1", "hostname").stdout == "w1\n"
    assert lab.run("w1", "pwd").stdout.strip() == os.getcwd()  # noqa: PTH109 - what a shell says
    assert lab.run("w1", "docker", "info", "-f", "{{.Name}}").stdout == "w1\n"
    assert lab.host("w1").address in lab.run("w1", "ip", "-4", "addr").stdout
    assert lab.run("w1", "cat", "/etc/resolv.conf").stdout == "nameserver 127.0.0.1\n"


def test_a_published_container_port_is_reachable_from_outside_and_from_another_host(lab):
    command = ["docker", "run", "-d", "--name=web", "-p", "8080:80", "busybox:lab"]
    lab.run("m1", *command, "sh", "-c", "echo hello > /var/www/index.html; httpd -f -h /var/www")
    address = lab.host("m1").address
    assert eventually(lambda: connects(address, 8080))
    fetched = lab.run("w1", str(images.BUSYBOX), "wget", "-qO-", f"http://{address}:8080")
    assert fetched.stdout == "hello\n"
    lab.run("m1", "docker", "rm", "-f", "web")


def test_every_engine_has_the_lab_image_under_the_same_id(lab):
    command = ["docker", "image", "inspect", "-f", "{{.Id}}", "busybox:lab", "busybox:latest"]
    ids = {line for host in ("m1", "w1") for line in lab.run(host, *command).stdout.split()}
    assert len(ids) == 1


def test_a_disconnected_host_keeps_running_but_is_unreachable(lab):
    lab.cut("w1")
    assert lab.host("w1").cable == "cut"
    assert lab.host("w1").state == "running"
    assert not refuses(lab.host("w1").address)
    lab.heal("w1")
    assert lab.host("w1").cable == "up"
    assert eventually(lambda: refuses(lab.host("w1").address))


def test_a_frozen_host_is_stopped_and_disconnected_until_it_resumes(lab, monkeypatch):
    lab.run("w1", "docker", "run", "-d", "--name=job", "busybox:lab", "sleep", "1000")

    def states() -> set[str]:
        pids = cgroups.list_pids(lab.layout.host("w1").cgroup)
        return {Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] for pid in pids}

    def still() -> bool:
        return states() <= {"T", "Z"}

    seen: list[object] = []
    clock = SimpleNamespace(
        sleep=lambda s: seen.append((s, lab.host("w1").cable, eventually(still)))
    )
    monkeypatch.setattr(playground_module, "time", clock)
    lab.freeze("w1", seconds=7.0)
    assert seen == [(7.0, "cut", True)]
    assert lab.host("w1").cable == "up"
    assert lab.run("w1", "docker", "rm", "-f", "job").stdout == "job\n"


def test_a_host_gets_another_address_while_it_runs_and_while_it_is_off(lab):
    before = lab.host("w1").address
    now = lab.renumber("w1")
    assert (lab.host("w1").address, before == now) == (now, False)
    assert eventually(lambda: refuses(now))
    assert not refuses(before)
    assert eventually(lambda: ping(lab, "w1", "m1"))
    with pytest.raises(InvalidInput, match="no host can have"):
        lab.renumber("w1", lab.host("m1").address)
    lab.kill("w1")
    assert lab.renumber("w1", before) == before
    lab.start("w1")
    assert eventually(lambda: refuses(before))  # the machine may still be failing to resolve it


def test_a_boot_changes_no_mac_address(lab):
    """Neighbours would send to the old one until their ARP entries expire, for up to 50 s."""

    def addresses() -> list[str]:
        links = [machine.run(["ip", "-j", "link", "show", lab.layout.bridge])]
        links += [lab.run(host, "ip", "-j", "link", "show", "eth0").stdout for host in ("m1", "w1")]
        return [json.loads(link)[0]["address"] for link in links]

    before = addresses()
    assert len(set(before)) == 3
    lab.kill("m1", "w1")
    lab.start("m1", "w1")
    assert addresses() == before


def test_a_partition_separates_hosts_but_the_test_machine_reaches_both(lab):
    assert eventually(lambda: ping(lab, "m1", "w1"))
    assert eventually(lambda: all(refuses(host.address) for host in lab.status()))
    lab.partition(["m1"], ["w1"])
    assert not ping(lab, "m1", "w1")
    assert not ping(lab, "w1", "m1")
    assert refuses(lab.host("m1").address)
    assert refuses(lab.host("w1").address)
    lab.heal()
    assert eventually(lambda: ping(lab, "m1", "w1"))


@pytest.mark.parametrize("groups", [[["m1"]], [["m1"], ["m1"]], [["m1"], []]])
def test_a_partition_needs_two_distinct_groups(lab, groups):
    with pytest.raises(InvalidInput, match="two groups"):
        lab.partition(*groups)


def test_an_unknown_host_is_an_error_that_lists_the_existing_hosts(lab):
    for act in (
        *(lab.kill, lab.start, lab.cut, lab.heal, lab.stop_daemon, lab.start_daemon),
        *(lab.renumber, partial(lab.freeze, seconds=1)),
    ):
        with pytest.raises(NotFound, match="has no host m7") as caught:
            act("m7")
        assert caught.value.advice == "its hosts are m1, w1"


def test_a_saved_image_is_loaded_on_the_hosts_named_only(lab, tmp_path):
    tar = tmp_path / "image.tar"
    lab.run("m1", "docker", "tag", "busybox:lab", "shop/web:1")
    lab.run("m1", "docker", "save", "-o", str(tar), "shop/web:1")
    lab.run("m1", "docker", "rmi", "shop/web:1")
    assert lab.load_image(tar, ["w1"]) == ["shop/web:1"]
    assert "shop/web" in lab.run("w1", "docker", "images").stdout
    assert "shop/web" not in lab.run("m1", "docker", "images").stdout


def test_a_root_file_system_becomes_an_image_under_the_tag_given(lab, tmp_path):
    tar = tmp_path / "root.tar"
    lab.run("m1", "docker", "create", "--name=source", "busybox:lab")
    lab.run("m1", "docker", "export", "-o", str(tar), "source")
    lab.run("m1", "docker", "rm", "source")
    with pytest.raises(InvalidInput, match="needs a name"):
        lab.load_image(tar)
    assert lab.load_image(tar, tag="shop/root:2") == ["shop/root:2"]
    for host in ("m1", "w1"):
        output = lab.run(host, "docker", "run", "--rm", "shop/root:2", "/bin/echo", "hi").stdout
        assert output == "hi\n"


def test_playground_status_as_json_has_each_hosts_state_and_paths(lab):
    done = CliRunner().invoke(cli, ["status", "--format", "json", "--name", lab.layout.name])
    first, second = json.loads(done.stdout)
    assert (first["name"], first["role"], first["state"]) == ("m1", "manager", "running")
    assert (second["name"], second["role"], second["cable"]) == ("w1", "worker", "up")
    assert first.keys() >= {
        "name",
        "role",
        "address",
        "socket",
        "engine_socket",
        "netns",
        "daemon_pid",
        "engine_pid",
        "state_dir",
        "log",
    }
    assert first["daemon_pid"] is None
    assert Path(f"/proc/{first['engine_pid']}/comm").read_text() == "dockerd\n"


def test_playground_exec_passes_on_output_and_exit_status(lab):
    """This runs a real process, because the command replaces itself with exec."""
    words = ["exec", "--name", lab.layout.name, "m1", "--", "sh", "-c", "echo $DOCKER_HOST; exit 7"]
    argv = [sys.executable, "-m", "swarmlet", "playground", *words]
    done = subprocess.run(argv, check=False, capture_output=True)
    assert done.returncode == 7
    assert done.stdout.decode().strip() == f"unix://{lab.host('m1').engine_socket}"


def test_a_host_finds_swarmlet_without_an_installation(lab, monkeypatch):
    monkeypatch.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    assert lab.run("m1", "swarmlet", "--version").stdout.startswith("swarmlet ")


def test_a_playground_name_in_use_is_refused_and_its_hosts_keep_running(lab):
    with pytest.raises(AlreadyExists, match="already exists"):
        Playground.create(lab.layout.name, managers=1, workers=0, options=ENGINES_ONLY)
    assert [host.state for host in lab.status()] == ["running", "running"]


def test_nothing_of_a_killed_host_runs_or_answers_until_it_is_started(lab):
    sleeper = f"sleep {os.getpid()}1234"
    lab.run("m1", "docker", "run", "-d", "--name=job", "busybox:lab", *sleeper.split())
    lab.run("w1", "docker", "run", "-d", "--name=job", "busybox:lab", "sleep", "1000")
    assert eventually(lambda: bool(processes(sleeper)))

    lab.kill("m1")

    assert not processes(sleeper)
    assert not processes(str(lab.layout.host("m1").run_dir))
    assert not refuses(lab.host("m1").address)
    assert lab.host("m1").state == "off"
    assert "Up" in lab.run("w1", "docker", "ps", "--format={{.Status}}").stdout
    with pytest.raises(FailedPrecondition, match="m1 is off"):
        lab.run("m1", "true")

    lab.start("m1")

    assert lab.host("m1").state == "running"
    assert eventually(lambda: refuses(lab.host("m1").address))
    assert "Exited" in lab.run("m1", "docker", "ps", "-a", "--format={{.Status}}").stdout
    with pytest.raises(FailedPrecondition, match="m1 is running"):
        lab.start("m1")
    for host in ("m1", "w1"):
        lab.run(host, "docker", "rm", "-f", "job")


def test_a_host_with_a_paused_container_can_be_killed(make_playground):
    """A process in a frozen cgroup does not die until it is thawed."""
    playground = make_playground(managers=1, workers=0, options=ENGINES_ONLY)
    sleeper = f"sleep {os.getpid()}4321"
    playground.run("m1", "docker", "run", "-d", "--name=job", "busybox:lab", *sleeper.split())
    playground.run("m1", "docker", "pause", "job")
    playground.kill("m1")
    assert not processes(sleeper)


def test_all_hosts_lose_power_at_once_and_boot_at_once(make_playground):
    playground = make_playground(managers=1, workers=1, options=FAKE_DAEMON)
    playground.kill("m1", "w1")
    assert [host.state for host in playground.status()] == ["off", "off"]
    playground.start("m1", "w1")
    assert [host.state for host in playground.status()] == ["running", "running"]


def test_starting_a_host_restarts_only_its_dead_daemon_or_engine(lone):
    before = lone.host("m1")
    lone.stop_daemon("m1")
    lone.start("m1")
    between = lone.host("m1")
    assert between.engine_pid == before.engine_pid
    os.kill(before.engine_pid or 0, signal.SIGKILL)
    assert eventually(lambda: lone.host("m1").state == "engine stopped")
    lone.start("m1")
    assert lone.host("m1").state == "running"
    assert lone.host("m1").daemon_pid == between.daemon_pid


def test_a_restarted_engine_reuses_the_runtime_state_of_the_killed_one(lone):
    """Otherwise a container would have two network namespaces with the same address."""
    docker = ["docker", "-H", f"unix://{lone.host('m1').engine_socket}"]
    command = ["run", "-d", "--init", "--name=one", "busybox:lab", "sleep", "1000"]
    lone.run("m1", *docker, *command)
    os.kill(lone.host("m1").engine_pid or 0, signal.SIGKILL)
    assert eventually(lambda: lone.host("m1").state == "engine stopped")
    lone.start("m1")
    lone.run("m1", *docker, "start", "one")
    ports = ["ip", "-j", "link", "show", "master", "docker0"]
    assert eventually(lambda: len(json.loads(lone.run("m1", *ports).stdout)) == 1)
    lone.run("m1", *docker, "rm", "-f", "one")


#: A process named containerd whose main thread has exited, so that it has no namespaces.
DYING = """
import ctypes, pathlib, threading, time
pathlib.Path("/proc/self/comm").write_text("containerd")
threading.Thread(target=time.sleep, args=(1000,)).start()
print("dying", flush=True)
ctypes.CDLL(None).pthread_exit(None)
"""


def test_an_engine_starts_while_the_previous_containerd_is_still_dying(lone):
    """A killed engine's containerd exits a moment after the engine."""
    argv, environ = lone.command_on("m1", [sys.executable, "-c", DYING])
    with subprocess.Popen(argv, env=environ, stdout=subprocess.PIPE) as dying:
        try:
            assert dying.stdout
            assert dying.stdout.readline() == b"dying\n"
            os.kill(lone.host("m1").engine_pid or 0, signal.SIGKILL)
            assert eventually(lambda: lone.host("m1").state == "engine stopped")
            lone.start("m1")
        finally:
            dying.kill()
    assert lone.host("m1").state == "running"


def test_daemons_form_a_cluster_and_are_stopped_without_touching_the_engine(make_playground):
    playground = make_playground(managers=2, workers=1, options=FAKE_DAEMON)
    assert [host.state for host in playground.status()] == ["running"] * 3
    nodes = Client(playground.host("m2").socket).get("/nodes")
    assert {node["Description"]["Hostname"] for node in nodes} == {"m1", "m2", "w1"}

    for kill in (False, True):
        before = playground.host("m1")
        playground.stop_daemon("m1", kill=kill)
        assert playground.host("m1").state == "daemon stopped"
        with pytest.raises(FailedPrecondition, match="no daemon runs on m1"):
            playground.stop_daemon("m1")
        playground.start_daemon("m1")
        after = playground.host("m1")
        assert after.engine_pid == before.engine_pid
        assert after.daemon_pid not in {None, before.daemon_pid}
        with pytest.raises(FailedPrecondition, match="already runs"):
            playground.start_daemon("m1")


def test_a_daemon_that_fails_to_start_is_reported_with_its_output(capable, defer, tmp_path):
    program = tmp_path / "broken"
    program.write_text("#!/bin/sh\necho no such option >&2\nexit 2\n")
    program.chmod(0o755)
    site = PlaygroundLayout(unique_name(), default_roots())
    defer(provision.destroy, site)
    options = PlaygroundOptions(daemon=(str(program),))
    with pytest.raises(FailedPrecondition, match="no such option"):
        Playground.create(site.name, managers=1, workers=0, options=options)
    assert traces(site) == {}


def test_concurrent_playgrounds_are_independent_and_leave_nothing(capable, defer):
    names = [unique_name(), unique_name()]
    sites = [PlaygroundLayout(name, default_roots()) for name in names]
    for site in sites:
        defer(provision.destroy, site)
    with ThreadPoolExecutor() as pool:
        made = list(
            pool.map(partial(Playground.create, managers=1, workers=0, options=ENGINES_ONLY), names)
        )
    assert made[0].record.network != made[1].record.network
    for site, playground in zip(sites, made, strict=True):
        playground.run("m1", "docker", "run", "-d", "busybox:lab", "sleep", "1000")
        assert {"links", "namespaces", "rules", "folders", "processes"} <= traces(site).keys()

    made[0].down()

    assert traces(sites[0]) == {}
    assert made[1].host("m1").state == "running"
    made[1].down()
    assert traces(sites[1]) == {}


def test_destroying_a_playground_works_with_a_damaged_state_file_and_can_be_repeated(
    make_playground,
):
    playground = make_playground(managers=1, workers=0, options=ENGINES_ONLY)
    site = playground.layout
    site.state_file.write_text("not json")
    provision.destroy(site)
    assert traces(site) == {}
    provision.destroy(site)


@pytest.mark.parametrize("after", ["ip netns add", "docker.sock", "busybox.tar"])
def test_playground_down_cleans_up_after_an_interrupted_up(capable, defer, after):
    """SIGKILL of `up` as soon as a namespace, an engine or an image exists."""
    site = PlaygroundLayout(unique_name(), default_roots())
    defer(provision.destroy, site)
    signs: dict[str, Callable[[], bool]] = {
        "ip netns add": lambda: bool(machine.namespaces(site)),
        "docker.sock": site.host("m1").engine_socket.exists,
        "busybox.tar": (site.run_dir / "busybox.tar").exists,
    }
    argv = [
        sys.executable,
        "-m",
        "swarmlet",
        "playground",
        "up",
        "--no-daemon",
        "--name",
        site.name,
    ]
    process = subprocess.Popen([*argv, "--managers=2", "--workers=0"], stderr=subprocess.DEVNULL)
    while not signs[after]() and process.poll() is None:
        threading.Event().wait(0.001)
    process.send_signal(signal.SIGKILL)
    process.wait()
    assert traces(site) != {}
    done = CliRunner().invoke(cli, ["down", "--name", site.name])
    assert done.exception is None
    assert traces(site) == {}


def test_playground_down_of_an_unknown_name_succeeds_with_a_note(capable):
    done = CliRunner().invoke(cli, ["down", "--name", unique_name()])
    assert done.exit_code == 0
    assert "nothing was done" in done.stderr


def test_playground_options_still_accept_their_names_from_the_first_release(capable):
    with Playground.up(unique_name(), managers=1, workers=0, wish=Wish(daemon=None)) as playground:
        assert playground.host("m1").engine_pid is not None
        assert playground.host("m1").daemon_pid is None


def test_subnets_are_routed_and_a_host_behind_nat_only_connects_out(capable, monkeypatch):
    for part in ("_start_engine", "_load_busybox"):
        monkeypatch.setattr(Playground, part, lambda *_: None)
    options = PlaygroundOptions(daemon=None, subnets=(("w1",),), nat=(("w2",),), ipv6=True)
    with Playground.up(unique_name(), managers=1, workers=2, options=options) as playground:
        m1, w1, w2 = playground.status()

        def reaches(source, address):
            inside = ["nsenter", f"--net=/run/netns/{source.netns}"]
            return machine.run_quietly([*inside, "busybox", "ping", "-c1", "-W1", address])

        assert len({host.address.rpartition(".")[0] for host in (m1, w1, w2)}) == 3
        for family in ("address", "ipv6_address"):
            for source, target in ((m1, w1), (w1, m1), (w2, m1), (w2, w1)):
                assert eventually(partial(reaches, source, getattr(target, family)))
            assert not reaches(m1, getattr(w2, family))
        assert reaches(m1, w2.nat_address)
        assert all(refuses(host.address) for host in (m1, w1, w2))
        playground.partition(["m1"], ["w1"])
        assert not reaches(m1, w1.address)
        assert not reaches(m1, w1.ipv6_address)
        assert reaches(w2, w1.address)
    assert traces(playground.layout) == {}
