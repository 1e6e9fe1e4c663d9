"""The stack ``shop`` on a real cluster: deploys it, and tells what is stored and what runs.

Nothing here depends on the requests by which a command gets its result.
"""

import json
from contextlib import contextmanager
from pathlib import Path

from tests.sim.cluster.engine import service_of

DEPLOY = ("stack", "deploy", "--resolve-image=never", "-c", "compose.yml")


class Shop:
    """The stack's file is ``compose.yml`` in the present folder. Services go by short names."""

    def __init__(self, cluster) -> None:
        self.cluster = cluster
        self.engine = cluster.machines["n1"].engine
        self.folder = Path.cwd()
        self.file = self.folder / "compose.yml"
        cluster.add_images("app:1", "app:2", "app:3", "app:4", "completes:2", "unstartable:1")

    # Commands, each of which must end with ``status``.

    def run(self, line: str, status: int = 0, **options):
        result = self.cluster.run(*line.split(), **options)
        assert result.status == status, result.err
        return result

    def write(self, file: str | dict) -> None:
        self.file.write_text(file if isinstance(file, str) else json.dumps(file))

    def deploy(self, file: str | dict, *options: str, status: int = 0):
        self.write(file)
        return self.run(" ".join((*DEPLOY, *options, "shop")), status)

    def start_deploying(self, file: str | dict, *options: str, **how):
        self.write(file)
        return self.cluster.start(*DEPLOY, *options, "shop", **how)

    def hold_before_its_first_change(self, *words: str, **how):
        """Start a command, and suspend it when it has read the cluster and is about to write."""
        held = []

        def hold(command, request) -> None:
            only_asks = "check" in request.path or request.path.endswith("/preview")
            if not held and request.method in {"POST", "DELETE"} and not only_asks:
                held.append(request)
                command.suspend()

        command = self.cluster.start(*words, on_request=hold, **how)
        self.cluster.until(lambda: held)
        return command

    def claim_version(self, version: str) -> None:
        """Let the manager pass for one of an older release."""
        parts = [{"Name": "swarmlet", "Version": version}]
        self.cluster.script("GET /version", (200, {"Components": parts}))
        self.refuse_plans()

    def refuse_plans(self) -> None:
        """Answer as while a manager runs 0.5, so that commands take each step themselves."""
        self.cluster.script("GET /swarmlet/stacks/shop/plans", (501, {"message": "older"}))

    def refuse_specs(self) -> None:
        """Answer as a manager of 0.6, which carries plans out, but computes none."""
        path = "/swarmlet/stacks/shop/plans"
        turns = self.cluster.get(path)
        del turns["ComputesPlans"]
        self.cluster.script(f"GET {path}", (200, turns))

    # What the cluster stores.

    def services(self) -> list[str]:
        return sorted(map(_short, self.names("services")))

    def names(self, kind: str) -> list[str]:
        """The full names of all services, networks, secrets or configs."""
        return sorted(each.get("Spec", each)["Name"] for each in self.cluster.get(f"/{kind}"))

    def service(self, name: str) -> dict:
        return self.cluster.get(f"/services/shop_{name}")

    def spec(self, name: str) -> dict:
        return self.service(name)["Spec"]

    def container(self, name: str) -> dict:
        return self.spec(name)["TaskTemplate"]["ContainerSpec"]

    def images(self) -> dict[str, str]:
        return {name: self.container(name)["Image"] for name in self.services()}

    def history(self) -> list[dict]:
        """The stack's versions, the newest first."""
        return self.cluster.get("/swarmlet/stacks/shop/deployments")

    @contextmanager
    def unchanged(self, *, but_history: bool = False):
        """Assert that a block changes nothing that a deployment could change."""
        before = self._stored(but_history)
        yield
        self.cluster.sleep(1)  # the leader may act after the command has ended
        assert self._stored(but_history) == before

    def _stored(self, but_history: bool) -> dict:
        view = self.cluster.world.view
        return {
            # A write of the same spec shows in the previous one.
            "services": {s.id: (s.spec, s.previous_spec) for s in view.services()},
            "stopped": set(view.stopped),
            "networks": {network.id for network in view.networks()},
            "files": {file.id: file.spec for file in (*view.secrets.all(), *view.configs.all())},
            "versions": [] if but_history else [d.id for d in view.deployments.get("shop", ())],
        }

    # What the engines run.

    def containers(self, name: str = "") -> list[dict]:
        """The running containers of one service, or of all."""
        machines = self.cluster.machines.values()
        running = (container for machine in machines for container in machine.engine.running())
        return [each for each in running if name in {"", _short(service_of(each))}]

    def running(self) -> list[str]:
        """The service of each running container."""
        return sorted(_short(service_of(container)) for container in self.containers())

    def running_images(self, name: str) -> list[str]:
        return sorted(container["Image"] for container in self.containers(name))

    def take_events(self) -> list[str]:
        """What the first engine was told since the last call, such as ``start db``, in order."""
        events = [f"{verb} {_short(service)}" for verb, service in self.engine.journal]
        self.engine.journal.clear()
        return events

    def take_starts(self) -> list[str]:
        """The service of each start among :meth:`take_events`."""
        return [name for verb, name in map(str.split, self.take_events()) if verb == "start"]


def _short(name: str) -> str:
    return name.removeprefix("shop_")


def error_of(result) -> str:
    return result.err[result.err.index("error:") :]
