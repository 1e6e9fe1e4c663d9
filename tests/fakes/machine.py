"""A fake machine with swarmlet installed, and a fake systemd."""

import shutil
from contextlib import ExitStack
from pathlib import Path

from swarmlet.cli.errors import CliError
from swarmlet.cli.system.install import InstallPaths

from tests.fakes.api_server import FakeApi, serve


class Machine:
    """An installation in a temporary folder: unit, link, state, and a fake daemon."""

    def __init__(self, root: Path) -> None:
        self.places = InstallPaths(
            unit=root / "swarmletd.service",
            links=(root / "bin-swarmlet", root / "elsewhere" / "swarmlet"),
            manual=root / "swarmlet.1",
            completions={"bash": root / "completion.bash", "no-such-shell": root / "completion"},
            settings=root / "99-swarmlet.conf",
            restart_exception=root / "needrestart" / "conf.d" / "swarmlet.conf",
            config=root / "etc" / "swarmletd.toml",
            state=root / "state",
            socket=root / "run" / "swarmlet.sock",
            remote=(root / "swarmletd.log", root / "versions"),
        )
        self.api = FakeApi()
        self.api.on("HEAD /_ping", None)
        self.api.on("POST /swarm/leave", lambda _: self.leave())
        self.managed: list[str] = []
        self.active = False
        self._daemon = ExitStack()

    def install(self, *, member: bool, running: bool = True) -> None:
        self.places.unit.write_text("[Unit]")
        self.places.settings.write_text("net.ipv4.ip_forward = 1")
        for page in ("swarmlet.1", "swarmlet-node.1", "swarmlet-node-ls.1"):
            (self.places.manual.parent / page).write_text(".TH")
        self.places.completions["bash"].write_text("complete")
        self.places.links[0].symlink_to("/opt/swarmlet/.venv/bin/swarmlet")
        self.places.state.mkdir()
        self.places.socket.parent.mkdir()
        if member:
            self.places.member.write_text("{}")
        if running:
            self.start()

    def start(self) -> None:
        self.api.headers["Swarmlet-Node"] = "n1" if self.places.member.exists() else ""
        self._daemon.enter_context(serve(self.api, self.places.socket))

    def leave(self) -> None:
        shutil.rmtree(self.places.state)
        self.places.state.mkdir()

    def stop(self) -> None:
        self._daemon.close()
        self.places.socket.unlink(missing_ok=True)

    def systemctl(self, *words: str) -> None:
        if words[0] == "is-active":
            if not self.active:
                raise CliError("systemctl is-active failed")
            return
        self.managed.append(" ".join(words))
        if words[0] == "start":
            self.places.socket.parent.mkdir(exist_ok=True)
            self.start()
            self.active = True
        if "--now" in words:
            self.stop()
