"""DNS lookups from a container, through the engine's resolver, which forwards to swarmlet's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from swarmlet.net.detached import files as process_files
from swarmlet.net.detached.process import READY
from swarmlet.net.dns import files
from swarmlet.net.dns.files import TABLE, NameTable

from tests.unit.net.records import network, service, tables, task

NAMES = NameTable(
    tables=tables(
        network("names-front", "10.99.1.0/24"),
        network("names-inner", "10.99.2.0/24", internal=True),
        service("web", "names-front=10.99.1.100", "names-inner=10.99.2.100"),
        service("other", "names-front=10.99.1.101"),
        task("web.1.aa", "names-front=10.99.1.11"),
        task("web.2.ab", "names-inner=10.99.2.11"),
        # On another node: the engine here knows nothing of it.
        task("web.3.ac", "names-front=10.99.1.12", "names-inner=10.99.2.12", node=2, hostname="h3"),
    ),
    listen=("10.99.1.1", "10.99.2.1"),
)


@pytest.fixture(scope="module")
def named_host(engine_host, tmp_path_factory):
    """A resolver in the engine's namespace, that listens before the bridges are made."""
    assert engine_host.process is not None
    directory = tmp_path_factory.mktemp("names")
    process_files.replace(directory / TABLE, files.encode_table(NAMES))
    (directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")  # where nobody listens
    read_end, write_end = os.pipe()
    running = subprocess.Popen(
        [
            *("nsenter", "-t", str(engine_host.process.pid), "-n"),
            *(sys.executable, "-m", "swarmlet.net.resolver", "--ready-fd", str(write_end)),
            *("--table", str(directory / TABLE), "--resolv-conf", str(directory / "resolv.conf")),
        ],
        pass_fds=(write_end,),
        cwd=Path(__file__).parents[2],
    )
    os.close(write_end)
    try:
        with os.fdopen(read_end, "rb") as ready:
            assert ready.read() == READY
        # As on a node, neither is internal to the engine: some engines would forward no query.
        for name, number in (("front", 1), ("inner", 2)):
            engine_host.docker(
                *("network", "create", "--subnet", f"10.99.{number}.0/24"),
                *("--gateway", f"10.99.{number}.1", f"names-{name}"),
            )
            engine_host.docker(
                *("run", "-d", "--name", f"names-{name}", "--network", f"names-{name}"),
                *("--ip", f"10.99.{number}.11", "--dns", f"10.99.{number}.1"),
                *("busybox:lab", "sleep", "1000000"),
            )
        yield
    finally:
        running.kill()
        running.wait()
        engine_host.docker("rm", "-f", "names-front", "names-inner", check=False)
        engine_host.docker("network", "rm", "names-front", "names-inner", check=False)


@pytest.mark.usefixtures("named_host")
@pytest.mark.parametrize(
    ("where", "name", "expected"),
    [
        ("front", "web", "10.99.1.100"),
        ("front", "tasks.web", "10.99.1.12"),
        ("front", "h3", "10.99.1.12"),
        ("front", "web.3.ac", "10.99.1.12"),
        ("front", "web.names-front", "10.99.1.100"),
        ("front", "10.99.1.100", "web.names-front"),
        ("inner", "web", "10.99.2.100"),
        ("inner", "10.99.2.12", "web.3.ac.names-inner"),
        ("inner", "other", "SERVFAIL"),
        ("front", "example.com", "SERVFAIL"),
    ],
)
def test_container_resolves_cluster_names_through_its_engine(engine_host, where, name, expected):
    command = ("exec", f"names-{where}", "busybox", "nslookup", name)
    output = engine_host.docker(*command, check=False).stdout.decode()
    assert expected in output.split("\n", 2)[2], output
