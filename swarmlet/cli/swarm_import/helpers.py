"""The temporary tasks of an import, through which the client reaches each machine's data.

A task mounts the machine's own programs over its image, so any image will do. The client runs
``exec`` in it, whose streams are never logged. Docker Swarm allows that only on the connected
manager, whose task therefore relays to the others, over TLS in a temporary network.
A task ends with its session, so it does not outlive a client that was killed.
"""

import base64
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import IO, Final, cast
from urllib.parse import quote

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import POLL, poll
from swarmlet.cli.errors import CliError
from swarmlet.cli.stacks.idempotent import remove_if_present
from swarmlet.cli.swarm_import import helper_program, images
from swarmlet.cli.swarm_import.core.swarm import (
    HELPER_LABEL,
    ImportTask,
    SwarmState,
    is_usable,
)
from swarmlet.cli.swarm_import.helper_program import FrameStream
from swarmlet.cli.swarm_import.services import list_tasks
from swarmlet.client.api import Client, RemoteError, encode_filters
from swarmlet.client.duplex import DuplexStream
from swarmlet.client.objects import (
    list_objects,
)
from swarmlet.client.typed import decode
from swarmlet.display.cells import ENDED
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.base import ApiObject, Created
from swarmlet.model.api.docker.networks import NETWORKS
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.api.docker.tasks import ApiTaskStatus
from swarmlet.model.json_types import Json
from swarmlet.runtime.clock import SECOND, Instant, wall_clock
from swarmlet.security import ca

#: Seconds for a task to start, which may include a pull, or for a removal.
_PATIENCE: Final = 180.0
#: The images that are tried on a node of the Swarm.
_MAX_IMAGES: Final = 4
_PYTHON: Final = "/usr/bin/python3"
_VARIABLES: Final = ("LD_PRELOAD=", "LD_LIBRARY_PATH=", "LC_ALL=C.UTF-8")
_OURS: Final = encode_filters(label=[HELPER_LABEL])


class _ExecStreams:
    """The stdin and stdout of an exec, as one file. ``errors`` collects its stderr."""

    def __init__(self, duplex: DuplexStream) -> None:
        self._file, self.write = duplex.makefile("rb"), duplex.sendall
        self._output, self.errors = bytearray(), bytearray()

    def read(self, count: int) -> bytes:
        while len(self._output) < count and (head := self._file.read(8)):
            piece = self._file.read(int.from_bytes(head[4:], "big")) or b""
            (self._output if head[0] == 1 else self.errors).extend(piece)
        data = bytes(self._output[:count])
        del self._output[:count]
        return data

    def flush(self) -> None:
        """Nothing is buffered."""


class MachineSession:
    """The connection to a node's temporary task. Methods raise CliError, which names the node."""

    def __init__(self, title: str, stream: FrameStream, errors: bytearray) -> None:
        self.title = title
        self._stream = stream
        self._errors = errors
        self._result: Json = None

    def frames(
        self, request: str, body: Iterable[bytes] | None = None, /, **arguments: Json
    ) -> Iterator[bytes]:
        """Send a request, followed by the frames of ``body``; yield the frames of the reply."""
        try:
            self._stream.send([request, arguments])
            if body is not None:
                self._stream.send_series(body)
            yield from self._stream.series()
            result = self._stream.receive()
        except (EOFError, OSError) as exc:
            lines = self._errors.decode(errors="replace").splitlines()
            raise CliError(
                f"lost the connection to {self.title}",
                why=lines[-1] if lines else "",
                advice="run the command again when the node is reachable",
            ) from exc
        if "error" in result:
            raise CliError(f"{self.title}: {result['error']}")
        self._result = result["value"]

    def call(self, request: str, body: Iterable[bytes] | None = None, /, **arguments: Json) -> Json:
        list(self.frames(request, body, **arguments))
        return self._result

    def engine(self, target: str, body: Json = None) -> Json:
        """GET from the node's engine, None if there is no such object; or POST ``body``."""
        method = "GET" if body is None else "POST"
        return self.call("engine", method=method, target=target, body=body)

    def image(self, name: str) -> Json:
        return self.engine(f"/images/{quote(name, safe='/:@')}/json")


def _command(*arguments: str) -> list[str]:
    return [_PYTHON, "-I", "-B", "-c", Path(helper_program.__file__).read_text("utf-8"), *arguments]


def _connect(
    stack: ExitStack, client: Client, container: str, title: str, *mode: str
) -> MachineSession:
    attach = dict.fromkeys(("AttachStdin", "AttachStdout", "AttachStderr"), True)
    ident = client.post(f"/containers/{container}/exec", {**attach, "Cmd": _command(*mode)})["Id"]
    duplex = stack.enter_context(client.upgrade(f"/exec/{ident}/start", {"Detach": False}))
    file = cast("IO[bytes]", streams := _ExecStreams(duplex))
    return MachineSession(title, FrameStream(file, file), streams.errors)


def _mounts(architecture: str, *, writes: bool) -> list[Json]:
    folders = ["/usr", "/lib"]
    if architecture in {"x86_64", "amd64"}:
        folders.append("/lib64")
    mounts = [{"Type": "bind", "Source": f, "Target": f, "ReadOnly": True} for f in folders]
    root = {"Type": "bind", "Source": "/", "Target": helper_program.HOST, "ReadOnly": not writes}
    return [*mounts, root]


def _service_spec(node: ApiNode, image: str, mode: str, *, writes: bool) -> Json:
    container = {
        "Image": image,
        "Command": _command(mode),
        "User": "0:0",
        "Dir": "/",
        "Env": ["TASK={{.Task.ID}}", *_VARIABLES],
        "Init": False,
        "Healthcheck": {"Test": ["NONE"]},
        "Privileges": {"SELinuxContext": {"Disable": True}},
        "Mounts": _mounts(node.description.platform.architecture, writes=writes),
    }
    return {
        "Name": f"swarmlet-import-{os.urandom(5).hex()}",
        "Labels": {HELPER_LABEL: ""},
        "TaskTemplate": {
            "ContainerSpec": container,
            "RestartPolicy": {"Condition": "none"},
            "Placement": {"Constraints": [f"node.id=={node.id}"]},
        },
        "EndpointSpec": {"Mode": "dnsrr"},
    }


def _run_tasks(
    app: App, client: Client, specs: Mapping[str, Iterator[Json]]
) -> tuple[dict[str, ImportTask], dict[str, str]]:
    """Try each node's specs until a task runs. Returns the tasks and the failures by node."""
    tasks: dict[str, ImportTask] = {}
    failures = dict.fromkeys(specs, "no image is known to be on it")
    while tries := {n: spec for n in failures if (spec := next(specs[n], None))}:
        nodes = {
            decode(client.post("/services/create", spec), Created).id: n
            for n, spec in tries.items()
        }
        listed: dict[str, ImportTask] = {}
        for answer in poll(app, partial(list_tasks, client, *nodes), _PATIENCE):
            listed = {task.service_id: task for task in answer}
            if sum(task.status.state in {"running", *ENDED} for task in answer) >= len(nodes):
                break
        for ident, node_id in nodes.items():
            status = listed[ident].status if ident in listed else ApiTaskStatus()
            if status.state == "running":
                tasks[node_id] = listed[ident]
                del failures[node_id]
            else:
                reason = status.err or "it did not start in time"
                failures[node_id] = f"a task with the machine's {_PYTHON} failed: {reason}"
    return tasks, failures


def clean_up(app: App, client: Client) -> None:
    """Remove the temporary objects of this run, and of any run that was killed; or warn."""
    try:
        paths = [
            f"/{kind}/{item.id}"
            for kind in ("services", "secrets")
            for item in decode(client.get(f"/{kind}", _OURS), list[ApiObject])
        ]
        paths += [f"/networks/{item.id}" for item in list_objects(client, NETWORKS, _OURS)]
        for path in paths + images.empty_images(app, client):
            start = app.monotonic()
            while True:
                try:
                    remove_if_present(client, path)
                    break
                except RemoteError:  # a task that is stopping still uses it
                    if app.monotonic() - start > _PATIENCE:
                        raise
                    app.sleep(POLL)
    except SwarmletError as error:
        app.warn(f"temporary objects stay on {client.path} until the next run: {error.message}")


def _certificate() -> bytes:
    """A key and a self-signed certificate, by which the tasks of one run recognise each other."""
    root = ca.create_root(Instant(wall_clock() - 30 * 86_400 * SECOND))  # clocks differ
    return f"{root.cert}{root.key}".encode()


def _secret_reference(ident: str, name: str, file: str) -> Json:
    target = {"Name": file, "UID": "0", "GID": "0", "Mode": 0o400}
    return {"SecretID": ident, "SecretName": name, "File": target}


def open_swarm(
    stack: ExitStack, app: App, client: Client, swarm: SwarmState, *, writes: bool = False
) -> tuple[dict[str, MachineSession], dict[str, str]]:
    """Connect to the Swarm's nodes. Returns them by ID, and why each other node is missing."""
    stack.callback(clean_up, app, client)
    own = {"Name": f"swarmlet-import-{os.urandom(5).hex()}", "Labels": {HELPER_LABEL: ""}}
    network = client.post("/networks/create", own | {"Driver": "overlay", "Internal": True})["Id"]
    data = base64.b64encode(_certificate()).decode()
    key_id = client.post("/secrets/create", own | {"Data": data})["ID"]
    key = _secret_reference(key_id, str(own["Name"]), helper_program.CERTIFICATE)
    secrets = [_secret_reference(s["ID"], s["Spec"]["Name"], s["ID"]) for s in swarm.plain_secrets]

    def specs(node: ApiNode) -> Iterator[Json]:
        is_relay = node.id == swarm.manager_id
        names = swarm.likely_images(node.id)
        if is_relay:
            names = [images.load_empty(client, node.description.platform.architecture)]
        for image in names[:_MAX_IMAGES]:
            spec = _service_spec(node, image, "wait" if is_relay else "listen", writes=writes)
            spec["TaskTemplate"]["Networks"] = [{"Target": network}]
            spec["TaskTemplate"]["LogDriver"] = {"Name": "none"}
            spec["TaskTemplate"]["ContainerSpec"]["Secrets"] = (
                [key, *secrets] if is_relay else [key]
            )
            yield spec

    usable = {ident: specs(node) for ident, node in swarm.nodes.items() if is_usable(node)}
    tasks, failures = _run_tasks(app, client, usable)
    if swarm.manager_id not in tasks:
        raise CliError(
            f"cannot run a task on the Swarm's manager {swarm.name_of(swarm.manager_id)}",
            why=failures.get(swarm.manager_id, "it is drained or paused"),
            advice=f"it needs {_PYTHON} and the availability active; or name another manager",
        )
    relay = tasks[swarm.manager_id].status.container_status.container_id
    machines = {}
    for ident, task in tasks.items():
        address = task.networks_attachments[0].addresses[0].partition("/")[0]
        mode = ("serve",) if ident == swarm.manager_id else ("relay", address)
        title = f"the Swarm's node {swarm.name_of(ident)}"
        machines[ident] = _connect(stack, client, relay, title, *mode)
    for ident, node in swarm.nodes.items():
        if ident not in usable:
            is_ready = node.status.state == "ready"
            failures[ident] = "it is drained or paused" if is_ready else "it is down"
    return machines, failures


def open_engine(stack: ExitStack, app: App, engine: Client, *, writes: bool) -> MachineSession:
    """Connect to a machine whose engine is in no Swarm, by a plain container."""
    info = engine.get("/info")
    name = f"swarmlet-import-{os.urandom(5).hex()}"
    host_config = {
        "Mounts": _mounts(info["Architecture"], writes=writes),
        "NetworkMode": "none",
        "SecurityOpt": ["label=disable"],
        "LogConfig": {"Type": "none"},
        "AutoRemove": True,  # it ends with its session, also if this command is killed
        "Init": False,
    }
    stack.callback(_remove_from_engine, app, engine, name)
    body = {
        "Image": images.load_empty(engine, info["Architecture"]),
        "Cmd": _command("wait"),
        "Env": [f"TASK={name}", *_VARIABLES],
        "Labels": {HELPER_LABEL: ""},
        "HostConfig": host_config,
    }
    try:
        engine.post("/containers/create", body, {"name": name})
        engine.post(f"/containers/{name}/start")
    except RemoteError as error:
        message = f"cannot run a container on {info['Name']}"
        raise CliError(message, why=error.message, advice=f"it needs {_PYTHON}") from error
    return _connect(stack, engine, name, info["Name"], "serve")


def _remove_from_engine(app: App, engine: Client, container: str) -> None:
    path = f"/containers/{container}"
    try:
        with suppress(RemoteError):  # it has ended with its session, and the engine removes it
            engine.delete(path, {"force": "1"})
        for is_gone in poll(app, lambda: engine.find(f"{path}/json") is None, _PATIENCE):
            if is_gone:
                break
        for image in images.empty_images(app, engine):
            with suppress(RemoteError):  # the import of another project uses it
                engine.delete(image, {"force": "1"})  # an ended task of the cluster may have it
    except SwarmletError as error:
        app.warn(f"the image swarmlet-import stays on {engine.path}: {error.message}")


def open_cluster(stack: ExitStack, app: App, nodes: Sequence[ApiNode]) -> dict[str, MachineSession]:
    """Connect to nodes of the swarmlet cluster, and return them by ID."""
    stack.callback(clean_up, app, app.client)
    pushed = images.push_empty(app, nodes)
    specs = {n.id: iter([_service_spec(n, pushed[n.id], "wait", writes=True)]) for n in nodes}
    tasks, failures = _run_tasks(app, app.client, specs)
    names = {node.id: node.name for node in nodes}
    for ident, reason in failures.items():
        raise CliError(f"cannot run a task on node {names[ident]}", why=reason)
    return {
        ident: _connect(stack, app.client, task.id, f"node {names[ident]}", "serve")
        for ident, task in tasks.items()
    }
