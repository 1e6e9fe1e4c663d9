"""The cluster of the two machines, and the application on it."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from scripts.booted_machines import clients, steps
from scripts.booted_machines.folder import Folder
from scripts.booted_machines.machine import Machine, has_kvm
from scripts.booted_machines.network import MACHINES, PRIVATE
from swarmlet.playground import images

IMAGE: Final = "busybox:lab"
PASSWORD: Final = "correct horse"

_SWARMLET: Final = str(Path(sys.executable).with_name("swarmlet"))
_STACK: Final = Path(__file__).with_name("stack.yml")

#: The services of the stack, and those that also have a task on the manager.
_SERVICES: Final = {"app_web", "app_db", "app_on-failure", "app_never", "app_patient"}
_GLOBAL_SERVICES: Final = {"app_web", "app_on-failure", "app_never"}

#: Seconds for the application to run again on machines that have booted.
_RECOVERY: Final = 600.0


class Cluster:
    def __init__(self, folder: Folder) -> None:
        self.machines = [Machine(folder, name) for name in MACHINES]
        self.manager, self.worker = self.machines
        self.folder = folder
        self._socket = folder.run / "manager.sock"
        self._tunnel: subprocess.Popen[bytes] | None = None
        self._is_deployed = False
        self._environ = {
            "PATH": f"{folder.run}:{os.environ['PATH']}",
            "HOME": str(folder.run),
            "LANG": "C.UTF-8",
        }

    def switch_on(self) -> None:
        for machine in self.machines:
            machine.switch_on()
        for machine in self.machines:
            machine.wait_for_boot()

    def cut_power(self) -> None:
        for machine in self.machines:
            machine.cut_power()
        if self._tunnel is not None:  # it would wait for minutes before it gives up
            self._tunnel.kill()
            self._tunnel.wait()
        steps.say("the power is cut")

    def set_up(self) -> None:
        steps.say("swarmlet setup …")
        logins = [f"root@{machine.name}" for machine in self.machines]
        network = f"--network={PRIVATE.prefix}.0/24"
        steps.run(_SWARMLET, "setup", network, *logins, environ=self._environ)

    def swarmlet(self, *words: str, stdin: str = "") -> str:
        """Run a command of this checkout against the manager. Raises StepFailed."""
        # Over ssh://, each command would start Python on the slow machine.
        if self._tunnel is None or self._tunnel.poll() is not None:
            self._open_tunnel()
        host = f"--host=unix://{self._socket}"
        return steps.run(_SWARMLET, host, *words, stdin=stdin, environ=self._environ)

    def _open_tunnel(self) -> None:
        self._socket.unlink(missing_ok=True)
        forward = f"{self._socket}:/run/swarmlet/swarmlet.sock"
        command = [str(self.folder.run / "ssh"), "-N", "-L", forward, self.manager.name]
        self._tunnel = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        steps.wait_until("ssh forwards the manager's socket", self._socket.exists, within=90)

    def allow_for_emulation(self) -> None:
        if not has_kvm():  # emulation makes all about ten times slower
            self.swarmlet("update", "--suspect-after=10s", "--down-after=30s")

    def deploy(self) -> None:
        """Deploy the application unless that was done, and wait until it works."""
        if not self._is_deployed:
            steps.say("deploying the application …")
            self.allow_for_emulation()
            archive = self.folder.run / "busybox.tar"
            if not images.build_busybox(archive):
                raise steps.StepFailed("the image needs the package busybox-static")
            self.swarmlet("image", "push", f"--input={archive}", IMAGE)
            self.swarmlet("secret", "create", "password", "-", stdin=PASSWORD)
            self.swarmlet("stack", "deploy", "--detach", f"--compose-file={_STACK}", "app")
            self._is_deployed = True
        self.wait_for_application()

    def wait_for_application(self) -> None:
        """Wait until all tasks run, and are reached through both nodes. Raises StepFailed."""
        steps.wait_until("the application works", self._check_application, _RECOVERY)
        steps.say("the application works")

    def _check_application(self) -> bool:
        for machine, wanted in ((self.manager, _GLOBAL_SERVICES), (self.worker, _SERVICES)):
            for entrance in clients.web_entrances(machine):
                if {entrance.get() for _ in range(8)} != set(MACHINES):
                    raise steps.StepFailed(f"{entrance.name} reaches only one task")
            if clients.database(machine).get("/password") != PASSWORD:
                raise steps.StepFailed("the database lacks its secret")
            # The engine is asked, since the cluster may still list the tasks of the last boot.
            names = machine.run("docker ps --format '{{.Names}}'").split()
            if missing := wanted - {name.partition(".")[0] for name in names}:
                raise steps.StepFailed(f"{machine.name} does not run {', '.join(sorted(missing))}")
        return True
