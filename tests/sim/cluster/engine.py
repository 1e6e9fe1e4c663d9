"""A simulated machine's engine, its containers' behaviour, and its kernel's forwarding.

An image's name selects what its containers do. A volume is a file of numbered writes.
"""

import hashlib
import json
import math
import shutil
from contextlib import aclosing, asynccontextmanager, contextmanager
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qsl, unquote

import msgspec
import trio
from swarmlet.agent.core.serving import OpenPorts
from swarmlet.api.core.log_lines import STDOUT, LogLine, frame_line
from swarmlet.engine.client import Engine
from swarmlet.engine.core.dialect import EngineRequest
from swarmlet.engine.core.versions import OLDEST_API, EngineVersions
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.incarnation import Incarnation
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.model.images.store import STORE_ADDRESSES, ImageReference
from swarmlet.model.volumes.requests import SNAPSHOTS
from swarmlet.runtime.clock import Instant, format_time

from tests.fakes.fake_engine import FakeEngine, Refusal, _has
from tests.sim.cluster.container_files import ContainerFiles
from tests.sim.cluster.container_logs import ContainerLogs
from tests.sim.cluster.disk import Image, VolumeDisk
from tests.sim.cluster.health_checks import run_health_checks
from tests.sim.cluster.host.storage import CONTAINER_SIZE
from tests.sim.cluster.local_socket import socket_pair

IMAGES = (
    "serves:1",
    "serves:2",
    "serves:3",
    "crashes:1",
    "completes:1",
    "writes:1",
    "writes:2",
    "computes:1",
    "refuses:1",
    "slow:1",
    "deaf:1",
    "deaf:2",
)

#: Seconds after which a container begins to listen, if that is not at once.
LISTENS_AFTER = {"slow": 50.0, "deaf": math.inf}

#: The file of a volume.
WRITES = "writes"

#: The bind source that no machine has.
MISSING_FOLDER = "/no/such/folder"


def read_writes(folder: Path) -> list[int]:
    path = folder / WRITES
    return list(map(int, path.read_text().split())) if path.exists() else []


def behaviour_of(container: dict) -> str:
    """The name of a container's image without its server, folders, tag and digest."""
    if program := container.get("Program"):
        return program
    return container["Image"].partition("@")[0].rpartition("/")[2].partition(":")[0]


def listens(container: dict) -> bool:
    delay = LISTENS_AFTER.get(behaviour_of(container), 0)
    return trio.current_time() >= container["RunsSince"] + delay


def cannot_start(spec) -> bool:
    """Whether no engine can create the container of a task's spec."""
    sources = (mount.source for mount in spec.container.mounts)
    return spec.container.image.startswith("missing") or MISSING_FOLDER in sources


def service_of(container: dict) -> str:
    return container["Name"].lstrip("/").partition(".")[0]


def volumes_of(container: dict) -> list[str]:
    """The volumes that a container can write to."""
    return [mount["Name"] for mount in container["Mounts"] if mount["RW"]]


def _mounts_any(container: dict, names) -> bool:
    return any(mount["Name"] in names for mount in container["Mounts"])


def joined_container(container: dict) -> str:
    """The ID of the container whose network namespace this one joins, or ""."""
    return container["HostConfig"].get("NetworkMode", "").partition("container:")[2]


class MachineEngine(FakeEngine):
    def __init__(self, machine, root: Path) -> None:
        super().__init__(root, images=IMAGES)
        self.machine = machine
        # As with real engines, no two machines have the same ID: managers ignore a duplicate.
        digests = (hashlib.sha256(f"{machine.name}/{n}".encode()).digest() for n in self._ids)
        self._ids = map(int.from_bytes, digests)
        self.root = root
        self.paused: set[str] = set()
        #: The status with which each command in a container ends, and what it prints.
        self.exit_code = 0
        self.exec_output = b""
        #: Further fields of its ``/info``.
        self.settings: dict = {}
        (root / "volumes").mkdir(parents=True)
        #: The least and the most time that a database takes to shut down.
        self.shutdown_seconds = (0, 3)
        #: Called before a container is created.
        self.on_create = None
        #: By ``name:tag`` or digest: what an image's new containers do, whatever its name says.
        self.programs: dict[str, str] = {}
        #: By program: the seconds before it does its work, for containers that lose their labels.
        self.works_longer: dict[str, float] = {}
        #: Each start and stop that it was asked for, as in ``("start", "web")``.
        self.journal: list[tuple[str, str]] = []
        self.files = ContainerFiles(machine.root / "containers")
        #: A ``Load`` by the ID of a container, and by "host".
        self.loads = {}
        self.logs = ContainerLogs(self._now)
        self.disk = VolumeDisk(root)
        self.disk.sync_all()

    def client(self, process) -> Engine:
        """The daemon's real client, connected to this engine."""

        async def incarnation() -> Incarnation:
            return Incarnation(f"boot-{self.machine.boots}", Instant(0))

        engine = Engine(self.root, api=self.machine.socket if self.machine.host else None)
        engine.http, engine.incarnation = _DirectClient(self, process), incarnation
        return engine

    def running(self, service: str = "") -> list[dict]:
        running = (c for c in self.containers.values() if c["State"]["Running"])
        return [c for c in running if service in {"", service_of(c)}]

    def open_ports(self, ident: str) -> OpenPorts | None:
        container = self.containers.get(ident)
        if container is None or not container["State"]["Running"]:
            return None
        return OpenPorts(frozenset((80, 8080) if listens(container) else ()))

    def writes(self, ident: str) -> bool:
        return ident in self.containers and bool(volumes_of(self.containers[ident]))

    def end(self, container_id: str, code: int, **how: bool) -> None:
        super().end(container_id, code, **how)
        if self.machine.world.database:
            self.machine.world.database.on_end(container_id)
        self.logs.wake_readers()

    async def pull(self, name: str, login: str) -> str:
        """Get an image from a registry or the cluster's store, and return its digest."""
        registry = self.machine.world.registry
        reference = ImageReference.parse(name)
        if name.partition("/")[0] in STORE_ADDRESSES:
            release = registry.releases[reference.digest]
        elif "engine" in registry.throttled:
            raise Refusal(429, "toomanyrequests")
        else:
            release = await registry.find(reference, login)
        for spelling in (name, name.removesuffix(":latest")):
            self.images.add(spelling)
            self.image_details[spelling] = {
                "Id": release.digest,
                "RepoDigests": [f"{reference.name}@{release.digest}"],
                "Config": {"Volumes": {path: {} for path in release.volumes}},
            }
        return release.digest

    def lose_power(self) -> None:
        self.paused.clear()
        for container in self.running():
            self.end(container["Id"], 255, silent=True)
        if self.volumes or (self.root / SNAPSHOTS).exists():
            self.machine.world.volumes.lose_unsynced(self.machine)

    def image(self) -> tuple[dict, Image]:
        """The volumes as a snapshot of the disk has them."""
        return dict(self.volumes), self.disk.durable()

    def restore(self, image: tuple[dict, Image]) -> None:
        """Go back to the volumes of an image, without any container."""
        self.containers.clear()
        self.volumes = dict(image[0])
        self.disk.restore({"volumes": None} | image[1])

    def folder(self, volume: str) -> Path:
        return self.root / "volumes" / volume / "_data"

    async def _answer(self, method: str, path: str, query: dict, body: bytes) -> tuple:
        if path.startswith("/containers/") and path.endswith(("/archive", "/export")):
            query = {"path": "/"} | query
            return self.files.answer(self._find(path.split("/")[2]), method, query, body)
        return await super()._answer(method, path, query, body)

    def _handle(self, method: str, path: str, query: dict, body: dict):
        if path == "/info":
            sizes = {"NCPU": 4, "MemTotal": 8 << 30, "DockerRootDir": str(self.root)}
            system = {"Name": self.machine.name, "OSType": "linux", "Architecture": "amd64"}
            return {"ServerVersion": "20.10", **system, **sizes, **self.settings}
        if path.startswith("/containers/") and path.endswith("/logs"):
            return self.logs.read(self._find(path.split("/")[2]), query)
        if path == "/volumes":
            labels = json.loads(query.get("filters", "{}")).get("label", ())
            volumes = self.volumes.values()
            return {"Volumes": [v for v in volumes if all(_has(v, label) for label in labels)]}
        if path == "/volumes/create":
            return self.create_volume(body["Name"], body.get("Labels") or {})
        if method == "DELETE" and path.startswith("/volumes/"):
            return self._remove_volume(path.removeprefix("/volumes/"))
        if path.startswith("/containers/") and path.endswith("/exec"):
            self._find(path.split("/")[2])
        if method == "GET" and path.startswith("/networks/"):
            return {"Containers": {}} | super()._handle(method, path, query, body)
        if path.endswith("/exec") or path.startswith("/exec/"):  # each command ends at once
            return {"Id": "exec", "Running": False, "ExitCode": self.exit_code}
        if path == "/version":
            components = [{"Name": "Engine", "Version": "20.10"}]
            return super()._handle(method, path, query, body) | {"Components": components}
        if self.machine.host and (handle := self.machine.host.storage.handler(method, path)):
            return handle(query)
        return super()._handle(method, path, query, body)

    def create_volume(self, name: str, labels: dict) -> dict:
        if name not in self.volumes:
            self.folder(name).mkdir(parents=True, exist_ok=True)
            self.disk.sync(self.root / "volumes", self.folder(name).parent)
        volume = {"Name": name, "Driver": "local", "Mountpoint": str(self.folder(name))}
        return self.volumes.setdefault(name, {**volume, "Labels": labels})

    def _remove_volume(self, name: str) -> None:
        if any(_mounts_any(container, [name]) for container in self.containers.values()):
            raise Refusal(409, "volume is in use")
        self.volumes.pop(name, None)
        shutil.rmtree(self.folder(name).parent, ignore_errors=True)
        self.disk.sync(self.root / "volumes")

    def _list(self, query: dict) -> list[dict]:
        wanted = json.loads(query.get("filters", "{}")).get("volume")
        listed = [
            c | {key: self.containers[c["Id"]][key] for key in ("Mounts", "Image")}
            for c in super()._list(query)
        ]
        for entry in listed:
            entry.update(Created=0, SizeRw=CONTAINER_SIZE, ImageID=f"sha256:{entry['Image']}")
        if states := json.loads(query.get("filters", "{}")).get("status"):
            listed = [c for c in listed if c["State"] in states]
        return [c for c in listed if wanted is None or _mounts_any(c, wanted)]

    def _create(self, name: str, body: dict) -> dict:
        if any(m.get("Source") == MISSING_FOLDER for m in body["HostConfig"].get("Mounts") or ()):
            raise Refusal(400, f"bind source path does not exist: {MISSING_FOLDER}")
        answer = super()._create(name, body)
        container = self.containers[answer["Id"]]
        mounts = [m for m in container["HostConfig"].get("Mounts") or () if m["Type"] == "volume"]
        mounts = [mount for mount in mounts if mount.get("Source")]  # anonymous ones hold nothing
        for mount in mounts:
            labels = (mount.get("VolumeOptions") or {}).get("Labels") or {}
            self.create_volume(mount["Source"], labels)
        container["Mounts"] = [
            {"Name": m["Source"], "Destination": m.get("Target"), "RW": not m.get("ReadOnly")}
            for m in mounts
        ]
        container["Config"] |= {key: body[key] for key in ("Env", "Cmd") if key in body}
        container["Image"], container["CreatedAt"] = body["Image"], trio.current_time()
        tagged, _, digest = body["Image"].partition("@")
        container["Program"] = self.programs.get(tagged) or self.programs.get(digest)
        self.machine.world.defaults.on_container_create(container)
        return answer

    def _start(self, container: dict) -> None:
        if not container["State"]["Running"]:
            if behaviour_of(container) == "unstartable":
                container["State"] |= {"ExitCode": 127, "Error": "exec: no such file or directory"}
                raise Refusal(400, container["State"]["Error"])
            if ident := joined_container(container):
                main = self.containers.get(ident)
                if main is None or not main["State"]["Running"]:
                    raise Refusal(409, "cannot join network of a non running container")
                container["Joined"] = main["State"]["Pid"]
            if self.machine.world.groups:
                self.machine.world.groups.on_start(self.machine, container)
            super()._start(container)
            container["RunsSince"] = trio.current_time()
            self.logs.greet(container)
            self.machine.world.checks.on_container_start(self.machine, container)
            self.machine.world.defaults.on_container_start(self.machine, container)
            if self.machine.world.database:
                self.machine.world.database.on_start(self.machine, container)
            self.machine.world.nursery.start_soon(self._work, container)
            self.journal.append(("start", service_of(container)))
            if container["Config"]["Healthcheck"]:
                self.machine.world.nursery.start_soon(run_health_checks, self, container, listens)

    def _stopped(self, container: dict, code: int) -> None:
        if container["State"]["Running"]:
            self.journal.append(("stop", service_of(container)))
            self.machine.world.checks.on_container_stop(self.machine, container)
            if self.machine.world.groups:
                self.machine.world.groups.on_stop(self.machine, container)
            if self.machine.world.team:
                self.machine.world.team.on_stop(container)
        super()._stopped(container, code)

    async def _work(self, container: dict) -> None:
        pid, kind = container["State"]["Pid"], behaviour_of(container)
        longer = container["Config"]["Labels"].get("works-longer")
        if seconds := longer or self.works_longer.get(kind):
            await trio.sleep(float(seconds))
        while kind in {"crashes", "completes", "writes"}:
            await trio.sleep(1.0)
            if container["State"]["Pid"] != pid:
                return
            if self.machine.stall:
                continue
            if kind != "writes":
                self.end(container["Id"], 0 if kind == "completes" else 1)
                if kind == "completes":
                    self.machine.world.completions[service_of(container)] += 1
            elif container["Id"] not in self.paused:
                for volume in volumes_of(container):
                    self.machine.world.volumes.write(self.machine, volume)

    def _now(self) -> str:
        now = self.machine.wall_clock()
        return f"{format_time(now)[:19].replace(' ', 'T')}.{now % 10**9:09d}Z"

    def _emit(self, action: str, container: dict, **attributes: str) -> None:
        self._watchers = {w for w in self._watchers if w.statistics().open_receive_channels}
        super()._emit(action, container, **attributes)


class _DirectClient(EngineHttpClient):
    """Calls the fake engine directly, since HTTP would take a fifth of a run's time."""

    def __init__(self, engine: MachineEngine, process) -> None:
        super().__init__(self._connect_in_memory)
        self._engine, self._process = engine, process
        self._versions = EngineVersions(oldest=OLDEST_API, newest=OLDEST_API)

    async def _connect_in_memory(self):
        """Connect by HTTP, for the requests that the daemon passes on for its clients."""
        if not self._process.is_alive:
            raise EngineUnavailable("the daemon has ended")
        client_end, server_end = socket_pair()
        self._process.start_soon(self._engine._connection, server_end)
        return client_end

    async def versions(self, _within: float = 0) -> EngineVersions:
        return self._versions

    async def call(self, request: EngineRequest):
        rng = self._engine.machine.world.rng
        await trio.sleep(0 if request.method == "GET" else rng.uniform(0.01, 0.2))
        if request.path.endswith("/stop") and self._engine.writes(request.path.split("/")[2]):
            if self._engine.machine.world.database and self._process.is_alive:
                self._engine.machine.world.database.on_stop_signal(request.path.split("/")[2])
            await trio.sleep(rng.uniform(*self._engine.shutdown_seconds))
        if request.path == "/containers/create" and self._engine.on_create:
            self._engine.on_create()
        if not self._process.is_alive:
            raise EngineUnavailable("the daemon has ended")
        path, body = unquote(request.path), _copy(request.body or {})
        with _as_engine_errors():
            if path.startswith("/distribution/"):
                image = path.removeprefix("/distribution/").removesuffix("/json")
                registry = self._engine.machine.world.registry
                return await registry.distribution(image, _login_of(request))
            answer = self._engine._handle(request.method, path, request.query or {}, body)
        return None if isinstance(answer, bytes) else _copy(answer)

    probe = call

    @asynccontextmanager
    async def stream_bytes(self, request: EngineRequest, _silence: float = 0.0):
        """A container's log, or the output of a command."""
        if request.path.startswith("/exec/"):
            send, receive = trio.open_memory_channel(1)
            if output := self._engine.exec_output:
                send.send_nowait(frame_line(LogLine(STDOUT, output)))
            send.close()
            yield receive
            return
        path, _, in_path = request.path.partition("?")
        details = await self.call(EngineRequest("GET", path.replace("/logs", "/json")))
        container = self._engine.containers[details["Id"]]
        query = request.query or dict(parse_qsl(in_path))
        async with aclosing(self._engine.logs.stream(container, query)) as stream:
            yield stream

    @asynccontextmanager
    async def stream_objects(self, request: EngineRequest):
        if request.path == "/images/create":
            async with aclosing(self._pull(request)) as stream:
                yield stream
            return
        wanted = json.loads(request.query["filters"])
        send, receive = trio.open_memory_channel(math.inf)

        async def events():
            async for event in receive:
                if self._engine._matches(event, wanted):
                    yield event

        self._engine._watchers.add(send)
        async with receive, aclosing(events()) as stream:
            yield stream

    async def _pull(self, request: EngineRequest):
        name = f"{request.query['fromImage']}:{request.query['tag']}".removesuffix(":")
        with _as_engine_errors():
            digest = await self._engine.pull(name, _login_of(request))
        yield {"status": f"Digest: {digest}"}


def _login_of(request: EngineRequest) -> str:
    return (request.headers or {}).get("X-Registry-Auth", "")


@contextmanager
def _as_engine_errors():
    try:
        yield
    except Refusal as refusal:
        if refusal.status == 404:
            raise NotFound(refusal.message) from None
        raise EngineError(refusal.message, status=refusal.status) from None


def _copy(document):
    return msgspec.json.decode(msgspec.json.encode(document))


class Kernel:
    """A fake forwarder and resolver that applies tables at once, and simulates no packets."""

    failure = policy_problem = ""
    engine_has_rules, engine_rules_gone = True, False
    may_get_ports = True

    def __init__(self, _directory: Path) -> None:
        self.tables = None
        self.ports = {}

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()

    async def watch_new_connections(self, _notify) -> None:
        await trio.sleep_forever()

    def set_tables(self, tables) -> None:
        self.tables = tables

    def faults(self) -> dict:
        return {}

    async def firewall_blocks(self) -> tuple[tuple, tuple]:
        return (), ()

    async def problem(self) -> str:
        return ""

    async def problems(self, **_) -> tuple:
        return ()

    def bridge(self, network) -> SimpleNamespace:
        return SimpleNamespace(name=f"sl-{network.id[:12]}", mtu=1450)

    async def wait_ports_changed(self) -> None:
        await trio.sleep_forever()

    async def connections(self, _addresses) -> dict:
        return {}

    async def forget_closed_connections(self, _addresses) -> None:
        pass

    async def refusals(self, _service_id) -> list:
        return []

    async def encryption_unsupported_reason(self) -> str:
        return "the simulated kernel has no tunnels"

    def set_tunnel(self, *_) -> None:
        """Do nothing: the simulated kernel has no tunnels."""

    async def _do_nothing(self, *_) -> None:
        await trio.lowlevel.checkpoint()

    wait_applied = configure_bridge = remove_bridge = set_port_owners = _do_nothing
    clear = publish = stop = _do_nothing
