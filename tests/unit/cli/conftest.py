"""A fake daemon, and a command line with a simulated clock."""

import os
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner
from swarmlet.cli.app import App
from swarmlet.cli.main import run as run_cli
from swarmlet.cli.system import install
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Request, serve
from tests.fakes.machine import Machine


class Result(NamedTuple):
    """The exit status, stdout and stderr of a command."""

    status: int
    out: str
    err: str


class Cli:
    """Runs command lines against the fake daemon, as on a pipe."""

    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self.now = 0.0
        self.naps = 0

    def app(self) -> App:
        app = App(self.socket)
        app.monotonic = lambda: self.now
        app.sleep = self._sleep
        return app

    def _sleep(self, seconds: float) -> None:
        self.now += seconds
        self.naps += 1
        if self.naps > 10_000:
            raise AssertionError("this waits for ever")

    def __call__(self, *args: str, stdin: str | None = None) -> Result:
        app = self.app()
        runner = CliRunner()
        with runner.isolation(input=stdin) as (out, err, _):
            status = run_cli(args, app=app)
            return Result(status, out.getvalue().decode(), err.getvalue().decode())


def fits(request: Request, network: Json) -> bool:
    """Whether a network has the labels that a request filters by."""
    wanted = request.filters.get("label", [])
    labels = {f"{key}={value}" for key, value in network["Labels"].items()}
    return set(wanted) <= labels


@pytest.fixture
def api(tmp_path):
    """A daemon with two nodes, the network of a stack, and no services."""
    fake = FakeApi()
    fake.on("GET /nodes", [swarm.node("mgr-1", leader=True), swarm.node("wrk-1")])
    fake.on("GET /info", swarm.info("mgr-1"))
    fake.on("HEAD /_ping", None)
    fake.headers["Swarmlet-Node"] = swarm.node("mgr-1")["ID"]
    fake.on("GET /services", [])
    for path in ("/tasks", "/secrets", "/configs"):
        fake.on(f"GET {path}", [])
    network = swarm.network("shop_default")
    fake.on("GET /networks", lambda r: [network] if fits(r, network) else [])
    with serve(fake, tmp_path / "api.sock"):
        yield fake


@pytest.fixture
def cli(tmp_path, api):
    """Runs commands against the fake daemon."""
    return Cli(tmp_path / "api.sock")


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A fake machine for install and uninstall to change, with the user as root."""
    (tmp_path / "root").mkdir()
    machine = Machine(tmp_path / "root")
    monkeypatch.setattr(install, "local_install_paths", lambda: machine.places)
    monkeypatch.setattr(install, "systemctl", machine.systemctl)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    yield machine
    machine.stop()
