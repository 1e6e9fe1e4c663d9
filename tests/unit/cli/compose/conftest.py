"""A project's folder, and a fake daemon that keeps the services and configs that it gets."""

from functools import partial
from pathlib import Path

import pytest
from swarmlet import __version__
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Request

COMPOSE = """
services:
  web:
    image: app:latest
    restart: always
    depends_on: {db: {condition: service_started, restart: true}}
    environment: {COLOUR: "${COLOUR:-red}"}
    configs: [site]
  db:
    image: db:17
    restart: always
    volumes: ["data:/data", "./library:/library", "shared:/shared", /anonymous]
  tools: {image: "app:latest", restart: always, profiles: [tools], depends_on: [db]}
configs: {site: {content: "${SITE:-first}"}}
volumes: {data: {}, shared: {external: true}}
"""


class Shop:
    """The cluster of the project ``shop``. ``events`` has each write of a service, in order."""

    def __init__(self, api: FakeApi, folder: Path) -> None:
        self.api = api
        self.folder = folder
        self.services: dict[str, Json] = {}
        self.events: list[str] = []
        #: By short name: the health of services that do not simply run.
        self.health: dict[str, Json] = {}
        self._files: dict[str, Json] = {}
        api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": __version__}]})
        api.on("GET /services", lambda _: self.listed())
        api.on("POST /services/create", self._create)
        api.on("GET /swarmlet/volumes", {"Volumes": []})
        api.on(f"DELETE /networks/{swarm.network('shop_default')['Id']}", (204, None))
        for kind in ("configs", "secrets"):
            api.on(f"GET /{kind}", partial(self._list_files, kind))
            api.on(f"POST /{kind}/create", partial(self._create_file, kind))
        for tag in ("app:latest", "db:17"):
            self.move_tag(tag, "1")

    def move_tag(self, tag: str, digit: str, **more: Json) -> None:
        digest = {"Descriptor": {"digest": f"sha256:{digit * 64}"}}
        self.api.on(f"GET /distribution/{tag}/json", digest | more)

    def listed(self) -> list[Json]:
        return [self._shown(name) for name in self.services]

    def container(self, name: str) -> Json:
        return self.services[name]["Spec"]["TaskTemplate"]["ContainerSpec"]

    def version(self, name: str) -> str:
        """The digit of a service's digest."""
        return self.container(name)["Image"][-1]

    def take_events(self) -> list[str]:
        events, self.events = self.events, []
        return events

    def _shown(self, name: str) -> Json:
        service = self.services[name]
        replicas = service["Spec"]["Mode"].setdefault("Replicated", {}).get("Replicas", 1)
        health = {"State": "running", "Converged": True, "RunningTasks": replicas}
        health |= {"DesiredTasks": replicas, "UpdatedTasks": replicas, "Since": swarm.ago(60)}
        if service.get("Stopped"):
            health |= {"State": "stopped", "RunningTasks": 0}
        return service | {"Health": health | {"Verdict": {}} | self.health.get(name, {})}

    def _create(self, request: Request) -> Json:
        name = request.body["Name"].removeprefix("shop_")
        service = swarm.service(request.body["Name"]) | {"Spec": request.body}
        self.services[name] = service | {"Stopped": request.query.get("start") == "false"}
        self.events.append(f"create {name}")
        ident = service["ID"]
        for reference in (ident, request.body["Name"]):
            self.api.on(f"GET /services/{reference}", lambda _: self._shown(name))
        self.api.on(f"POST /services/{ident}/update", partial(self._write, "update", name))
        self.api.on(f"DELETE /services/{ident}", partial(self._write, "remove", name))
        for verb in ("stop", "start"):
            self.api.on(f"POST /swarmlet/services/{ident}/{verb}", partial(self._write, verb, name))
        return 201, {"ID": ident}

    def _write(self, verb: str, name: str, request: Request) -> Json:
        self.events.append(f"{verb} {name}")
        if verb == "remove":
            del self.services[name]
        elif verb == "update":
            self.services[name]["Spec"] = request.body
        else:
            self.services[name]["Stopped"] = verb == "stop"
        return {}

    def _list_files(self, kind: str, request: Request) -> Json:
        wanted = set(request.filters.get("label", ()))
        return [
            file
            for path, file in self._files.items()
            if path.startswith(f"/{kind}")
            if wanted <= {f"{key}={value}" for key, value in file["Spec"]["Labels"].items()}
        ]

    def _create_file(self, kind: str, request: Request) -> Json:
        name = request.body["Name"]
        path = f"/{kind}/{name}"
        self._files[path] = {"ID": name, "Spec": request.body}

        def remove(_request: Request) -> Json:
            return None if self._files.pop(path, None) else (404, {"message": "not found"})

        self.api.on(f"GET {path}", lambda _: self._files.get(path, (404, {"message": "not found"})))
        self.api.on(f"DELETE {path}", remove)
        return 201, {"ID": name}


@pytest.fixture
def shop(api, tmp_path, monkeypatch):
    folder = tmp_path / "shop"
    folder.mkdir()
    (folder / "compose.yml").write_text(COMPOSE)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return Shop(api, folder)


@pytest.fixture
def compose(cli, shop):
    """Runs a line of ``swarmlet compose``, which must end with ``status``."""

    def run(line: str, status: int = 0):
        result = cli("compose", *line.split())
        assert result.status == status, result.err
        return result

    return run
