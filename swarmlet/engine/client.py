"""The client of the local engine, with one method for each API call.

Calls raise the errors of :mod:`swarmlet.engine.http`.
"""

import base64
import contextlib
import json
import math
import socket
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Collection,
    Mapping,
    Sequence,
)
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

import trio

from swarmlet.engine import incarnation
from swarmlet.engine.connection import FOREVER, unix_connector
from swarmlet.engine.core.dialect import READ_TIMEOUT, EngineDialect, EngineRequest
from swarmlet.engine.core.lines import FRAME_HEADER
from swarmlet.engine.core.networks import NETWORK_LABEL, network_body
from swarmlet.engine.core.versions import NEWEST_API, ApiVersion
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.incarnation import Incarnation
from swarmlet.engine.own_events import OwnEventFilter
from swarmlet.errors import EngineError, EngineUnavailable, NotFound, PreparationFailed
from swarmlet.model.forwarding import NetworkRecord
from swarmlet.model.json_types import Json
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Seconds

#: The kind of a change to a container's files.
_DELETED: Final = 2

#: Timeout for creates, starts and removals, which wait for disks and for each other.
CHANGE_TIMEOUT: Final = Seconds(120.0)

#: Read timeout of a pull. Unpacking a large layer on a slow disk sends nothing for minutes.
PULL_SILENCE: Final = Seconds(600.0)

#: How much longer than the grace period a stop may take: the kill, the clean-up of the mounts.
STOP_MARGIN: Final = Seconds(60.0)


class ContainerEvent(NamedTuple):
    action: str
    container_id: str
    attributes: Mapping[str, str]


#: Seconds between polls for the exit code of a command in a container: first, and at most.
_EXEC_POLL: Final = (0.02, 1.0)


async def run_attached(
    engine: "Engine", exec_id: str, seconds: float, kept: slice
) -> tuple[int | None, str]:
    """Start an exec; return its exit code and the ``kept`` bytes of its output.

    The exit code is None if the command still runs after ``seconds``.
    """
    async with engine.start_attached(exec_id) as chunks:
        with trio.move_on_after(seconds):
            output = await read_output(chunks, kept)
            return await engine.wait_exit_code(exec_id, seconds), output
    return None, ""


async def read_output(chunks: AsyncIterator[bytes | bytearray], kept: slice) -> str:
    """Read a multiplexed stream to its end, and return the ``kept`` bytes of its text."""
    output = b""
    async for payload in OutputReader(chunks):
        output = (output + payload)[kept]
    return output.decode(errors="replace")


class OutputReader:
    """Iterates over what a program prints, as it arrives in a multiplexed stream."""

    def __init__(self, chunks: AsyncIterator[bytes | bytearray]) -> None:
        self._chunks = chunks
        self._frames = b""

    def __aiter__(self) -> "OutputReader":
        return self

    async def __anext__(self) -> bytes:
        head = FRAME_HEADER.size
        while len(self._frames) < (end := head + int.from_bytes(self._frames[4:head])):
            self._frames += await anext(self._chunks)
        payload = self._frames[head:end]
        self._frames = self._frames[end:]
        return payload


class Engine:
    """A client for the Docker Engine or Podman at one unix socket.

    ``api`` is the path of this daemon's own API socket, which proxies to the same engine but
    refuses to remove objects that the cluster uses.
    """

    def __init__(self, socket_path: Path | str, *, api: Path | None = None) -> None:
        self.socket_path = Path(socket_path)
        self.api = api
        self._connect = unix_connector(socket_path)
        #: For requests beyond the calls below: those of the API's proxy, and of remote managers.
        self.http = EngineHttpClient(self._connect)
        self.own_events = OwnEventFilter()

    @property
    def api_version(self) -> str:
        """The API version in use (``1.41``), "" before the first call."""
        return self.http.api_version

    # --- the engine itself ----------------------------------------------------------------------

    async def ping(self) -> None:
        """Ping the engine over a new connection."""
        await self.http.probe(EngineRequest("GET", "/_ping", version=None))

    async def version(self) -> Json:
        return await self.http.call(EngineRequest("GET", "/version", version=None))

    async def dialect(self) -> EngineDialect:
        """Detect the kind of engine, and return how it differs from Docker."""
        await self.http.versions(READ_TIMEOUT)
        return self.http.dialect

    async def info(self, version: ApiVersion = NEWEST_API) -> Json:
        """Return the engine's response to ``GET /info``, in Docker's form."""
        info = await self.http.call(EngineRequest("GET", "/info", version=version))
        return self.http.dialect.normalize_info(info)

    async def incarnation(self) -> Incarnation:
        """Identify the engine's current run; see :mod:`swarmlet.engine.incarnation`."""
        if not (await self.dialect()).holds_containers:
            return await trio.to_thread.run_sync(incarnation.host_incarnation)
        return await trio.to_thread.run_sync(incarnation.engine_incarnation, await self._peer())

    async def pid(self) -> int:
        """The ID of the process behind the engine's socket; 0 if it is not visible to us.

        That process may be systemd.
        """
        pid: int = incarnation.UCRED.unpack(await self._peer())[0]
        return pid

    async def _peer(self) -> bytes:
        stream = await self._connect()
        async with stream:
            return stream.socket.getsockopt(
                socket.SOL_SOCKET, socket.SO_PEERCRED, incarnation.UCRED.size
            )

    # --- images ---------------------------------------------------------------------------------

    async def image(self, name: str) -> Json:
        """Inspect an image. Raises NotFound."""
        return await self.http.call(EngineRequest("GET", f"/images/{_name(name)}/json"))

    async def pull(
        self,
        name: str,
        *,
        auth: str = "",
        plain_http: bool = False,
        begin_within: float | None = None,
    ) -> str:
        """Pull an image, and return the digest (``sha256:…``) that the engine reports, or "".

        A failure in the middle is an EngineError. So is a pull that has not begun after
        ``begin_within`` seconds. ``plain_http``: the registry is on loopback.
        """
        image, tag = _image_and_tag(name)
        digest = ""
        request = EngineRequest("POST", "/images/create", query={"fromImage": image, "tag": tag})
        if plain_http:
            request = (await self.dialect()).pull_from_loopback(name, request)
        headers = {"X-Registry-Auth": auth} if auth else {}
        request = request._replace(headers=headers, read_timeout=PULL_SILENCE)
        with trio.move_on_after(begin_within or math.inf) as scope:
            async with self.http.stream_objects(request) as messages:
                async for message in messages:
                    scope.deadline = math.inf
                    if "error" in message:
                        raise EngineError(str(message["error"]), status=500)
                    status = str(message.get("status", ""))
                    if status.startswith("Digest: "):
                        digest = status.removeprefix("Digest: ")
            return digest
        raise EngineError(f"the registry does not answer within {begin_within:g} s", status=504)

    async def images(self) -> Json:
        return await self.http.call(EngineRequest("GET", "/images/json"))

    async def untagged_digests(self) -> list[str]:
        """The ``name@digest`` references of images that have no tag in the same repository.

        The containerd image store lists a digest for each tag, and removes the tag with it.
        """
        names: list[str] = []
        for image in await self.images():
            tagged = {tag.rpartition(":")[0] for tag in image.get("RepoTags") or ()}
            names += (n for n in image.get("RepoDigests") or () if n.split("@")[0] not in tagged)
        return names

    async def remove_image(self, name: str) -> None:
        """Untag an image, and delete it if that was its last name. Raises EngineError if in use."""
        path = f"/images/{_name(name)}"
        await self.http.call(_change("DELETE", path))

    # --- containers -----------------------------------------------------------------------------

    async def containers(self, *, labels: Sequence[str] = (), networks: Sequence[str] = ()) -> Json:
        """List all containers, running or not, that have all these labels.

        If ``networks`` (names or IDs) are given, a container must be in at least one of them.
        """
        filters = {"label": list(labels)} | ({"network": list(networks)} if networks else {})
        query = {"all": "1", "filters": json.dumps(filters)}
        return await self.http.call(EngineRequest("GET", "/containers/json", query=query))

    async def container_sizes(self) -> dict[str, int]:
        """The bytes that each container has written outside its volumes, by ID. It can be slow."""
        query = {"all": "1", "size": "1"}
        listed = await self.http.call(EngineRequest("GET", "/containers/json", query=query))
        return {entry["Id"]: max(entry.get("SizeRw") or 0, 0) for entry in listed}

    async def create(self, name: str, body: Mapping[str, Json]) -> str:
        """Create a container; returns its identifier. Raises PreparationFailed."""
        runtime = body.get("HostConfig", {}).get("Runtime")
        if runtime and runtime not in ((await self.info()).get("Runtimes") or ()):
            raise PreparationFailed(f"the node's engine does not offer the runtime {runtime}")
        response = await self.http.call(
            _change("POST", "/containers/create", query={"name": name}, body=body)
        )
        return str(response["Id"])

    async def create_shielded(self, name: str, body: Mapping[str, Json]) -> str:
        """Create a container, and delay a cancellation until the engine has answered.

        An engine finishes a request whose client has gone. The container could else appear after
        the cancelled caller has cleaned up, and stay for ever.
        """
        with trio.CancelScope(shield=True):
            container_id = await self.create(name, body)
        return container_id

    async def start(self, container: str) -> None:
        """Start a container; does nothing if it already runs."""
        await self.http.call(_change("POST", f"/containers/{container}/start"))

    async def rename(self, container: str, name: str) -> None:
        await self.http.call(
            _change("POST", f"/containers/{container}/rename", query={"name": name})
        )

    async def attach(self, container: str) -> trio.abc.HalfCloseableStream:
        """Connect to a container's standard streams, also before its start."""
        # Without keys for detaching, or Podman would look for them even in a file.
        query = dict.fromkeys(("stream", "stdin", "stdout", "stderr"), "1") | {"detachKeys": ""}
        return await self.http.upgrade(
            EngineRequest("POST", f"/containers/{container}/attach", query)
        )

    async def resize(self, container: str, lines: int, columns: int) -> None:
        query = {"h": str(lines), "w": str(columns)}
        await self.http.probe(EngineRequest("POST", f"/containers/{container}/resize", query))

    async def wait(self, container: str) -> int:
        """Wait until a container that was started has ended, and return its exit status."""
        request = EngineRequest("POST", f"/containers/{container}/wait", read_timeout=FOREVER)
        return int((await self.http.call(request))["StatusCode"])

    async def inspect(self, container: str) -> Json:
        details = await self.http.call(EngineRequest("GET", f"/containers/{container}/json"))
        return self.http.dialect.normalize_container(details)

    async def small_file(self, container: str, path: str) -> bytes:
        """A tar archive of a container's file, cut off after a megabyte. Raises NotFound."""
        request = EngineRequest("GET", f"/containers/{container}/archive", query={"path": path})
        archive = b""
        async with self.http.stream_bytes(request, request.read_timeout) as chunks:
            async for chunk in chunks:
                archive += chunk
                if len(archive) > 1 << 20:
                    break
        return archive

    async def file_size(self, container: str, path: str) -> int | None:
        """The size of a container's file; None if the engine does not find it."""
        target = f"/containers/{container}/archive?path={quote(path)}"
        try:
            answer = await self.http.request("HEAD", target, seconds=READ_TIMEOUT)
        except EngineError as exc:
            if exc.status == 404:
                return None
            raise
        status = answer.header(b"x-docker-container-path-stat")
        return int(json.loads(base64.urlsafe_b64decode(status))["size"])

    async def written(self, container: str) -> set[str]:
        """The paths that a container has added or changed outside its mounts. It can be slow."""
        changes = await self.http.call(EngineRequest("GET", f"/containers/{container}/changes"))
        return {change["Path"] for change in changes or () if change["Kind"] != _DELETED}

    def archive(
        self, container: str, path: str
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream a tar archive of a container's file or folder. Raises NotFound."""
        request = EngineRequest("GET", f"/containers/{container}/archive", query={"path": path})
        return self.http.stream_bytes(request)

    async def put_archive(
        self, container: str, folder: str, chunks: AsyncIterable[bytes | bytearray]
    ) -> None:
        """Unpack a tar archive in a container's folder."""
        query = {"path": folder, "noOverwriteDirNonDir": "true"}
        await self.http.upload(f"/containers/{container}/archive", query, chunks)

    async def inspect_logging(self, container: str) -> Json:
        """Inspect a container in a form that has the driver and options of its log."""
        return await self.http.call((await self.dialect()).inspect_logging(container))

    async def default_log_driver(self) -> str:
        dialect = await self.dialect()
        return dialect.default_log_driver(await self.http.call(dialect.logging_info()))

    async def stats(self, container: str) -> Json:
        """One sample of a container's cumulative usage statistics. Raises NotFound."""
        query = {"stream": "false", "one-shot": "true"}
        request = EngineRequest("GET", f"/containers/{container}/stats", query=query)
        response = await self.http.call(request)
        if not response or "cpu_stats" not in response:  # Podman sends 200 before it checks
            raise NotFound(f"container {container} has ended")
        return response

    async def checks_health(self) -> bool:
        """Whether the engine schedules health checks itself; if not, the agent triggers them."""
        dialect = await self.dialect()
        if dialect.times_checks:
            return True
        on_systemd = await trio.Path("/run/systemd/system").exists()
        return on_systemd and dialect.supports_systemd(await self.info())

    async def check_health(self, container: str, *, within: Seconds) -> None:
        """Make the engine run a container's health check now. The result arrives as an event."""
        request = (await self.dialect()).check_health(container)
        await self.http.probe(request._replace(read_timeout=Seconds(within + STOP_MARGIN)))

    async def volume(self, name: str) -> Json:
        """Inspect a volume. Raises NotFound."""
        return await self.http.call(EngineRequest("GET", f"/volumes/{name}"))

    async def volumes(self) -> Json:
        return (await self.http.call(EngineRequest("GET", "/volumes")))["Volumes"] or []

    async def volume_users(self, names: Collection[str]) -> Json:
        """List the containers, running or not, that mount one of these volumes."""
        query = {"all": "1", "filters": json.dumps({"volume": list(names)})}
        return await self.http.call(EngineRequest("GET", "/containers/json", query=query))

    async def create_volume(self, name: str, labels: Mapping[str, str]) -> None:
        body = {"Name": name, "Labels": dict(labels)}
        await self.http.call(_change("POST", "/volumes/create", body=body))

    async def remove_volume(self, name: str) -> None:
        """Remove a volume with its data; does nothing if it does not exist."""
        with contextlib.suppress(NotFound):
            await self.volume(name)  # else Podman removes a volume with this name prefix
            await self.http.call(EngineRequest("DELETE", f"/volumes/{name}", read_timeout=FOREVER))

    async def stop(self, container: str, *, grace: Seconds | None = None) -> None:
        """Send the stop signal, and SIGKILL after ``grace``; returns when the container ended.

        Without ``grace`` the container's own stop timeout applies, and the call has no timeout.
        """
        query = {} if grace is None else {"t": str(math.ceil(grace))}  # whole seconds, never 0
        timeout = FOREVER if grace is None else Seconds(grace + STOP_MARGIN)
        await self.http.call(
            EngineRequest(
                "POST", f"/containers/{container}/stop", query=query, read_timeout=timeout
            )
        )

    async def execute(self, container: str, command: Sequence[str]) -> str:
        """Start a detached command in a container, and return its exec ID."""
        exec_id = await self.create_exec(container, command, attach=False)
        await self.http.call(EngineRequest("POST", f"/exec/{exec_id}/start", body={"Detach": True}))
        return exec_id

    async def create_exec(
        self,
        container: str,
        command: Sequence[str],
        *,
        attach: bool = True,
        stdin: bool = False,
        user: str = "",
        folder: str = "",
    ) -> str:
        """Create an exec in a container, and return its ID. ``attach`` captures its output."""
        body = {"Cmd": list(command), "AttachStdout": attach, "AttachStderr": attach}
        options = {"AttachStdin": stdin, "User": user, "WorkingDir": folder}
        body |= {key: value for key, value in options.items() if value}
        with self.own_events.creating_exec(container, command):
            response = await self.http.call(
                EngineRequest("POST", f"/containers/{container}/exec", body=body)
            )
            exec_id = str(response["Id"])
            self.own_events.record_exec(exec_id)
        return exec_id

    def start_attached(
        self, exec_id: str
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Start an exec, and stream its output in the engine's multiplexed frames."""
        request = EngineRequest("POST", f"/exec/{exec_id}/start", body={"Detach": False})
        return self.http.stream_bytes(request)

    async def attach_exec(self, exec_id: str) -> trio.abc.HalfCloseableStream:
        """Start an exec, and connect to its standard streams."""
        request = EngineRequest("POST", f"/exec/{exec_id}/start", body={"Detach": False})
        return await self.http.upgrade(request)

    async def inspect_exec(self, ident: str) -> Json:
        """Inspect a command in a container. Raises NotFound."""
        return await self.http.call(EngineRequest("GET", f"/exec/{ident}/json"))

    async def wait_exit_code(self, exec_id: str, seconds: float) -> int | None:
        """Wait for the exit code of an exec; None if it still runs after ``seconds``."""
        backoff = Backoff(*_EXEC_POLL)
        with trio.move_on_after(seconds):
            while (details := await self.inspect_exec(exec_id))["Running"]:
                await backoff.wait()
            return int(details["ExitCode"])
        return None

    async def remove(self, container: str, *, keep_volumes: bool = False) -> None:
        """Remove a container by force, if it exists; by default with its anonymous volumes."""
        query = {"force": "1", "v": "0" if keep_volumes else "1"}
        with contextlib.suppress(NotFound):
            await self.http.call(_change("DELETE", f"/containers/{container}", query=query))

    # --- networks -------------------------------------------------------------------------------

    async def list_local_networks(self) -> Json:
        """List the engine's local copies of the cluster's networks."""
        dialect = await self.dialect()
        entries = await self.http.call(dialect.list_networks(NETWORK_LABEL))
        networks = [dialect.normalize_network(entry) for entry in entries]
        for network in networks:
            self.own_events.record_network(
                str(network["Id"]), str(network["Labels"][NETWORK_LABEL])
            )
        return networks

    async def create_local_network(self, record: NetworkRecord, *, bridge: str, mtu: int) -> str:
        """Create a cluster network's local copy, and return its ID. A taken name gives 409."""
        dialect = await self.dialect()
        api = (await self.http.versions()).newest
        request = dialect.create_network(network_body(record, bridge=bridge, mtu=mtu, api=api))
        with self.own_events.creating_network(record.name):
            response = await self.http.call(request._replace(read_timeout=CHANGE_TIMEOUT))
            network_id = str(response.get("Id") or response["id"])
            self.own_events.record_network(network_id, record.id)
        return network_id

    async def is_in_swarm(self) -> bool:
        return bool(((await self.info()).get("Swarm") or {}).get("NodeID"))

    async def has_foreign_network(self, name: str) -> bool:
        """Whether the engine has a network of this name that swarmlet has not created."""
        with contextlib.suppress(NotFound, EngineError):
            network = await self.http.call(EngineRequest("GET", f"/networks/{name}"))
            return network["Name"] == name and NETWORK_LABEL not in (network.get("Labels") or {})
        return False

    async def remove_network(self, network: str) -> None:
        """Remove a network if it exists. Raises EngineError if containers use it."""
        with contextlib.suppress(NotFound):
            await self.http.call(_change("DELETE", f"/networks/{network}"))

    async def connect(self, network: str, container: str, address: str) -> None:
        """Connect a container to a further network, at a given address."""
        body = {
            "Container": container,
            "EndpointConfig": {"IPAMConfig": {"IPv4Address": address}},
        }
        await self.http.probe(_change("POST", f"/networks/{network}/connect", body=body))

    async def disconnect(self, network: str, container: str) -> None:
        """Disconnect a container from a network by force; ignores a missing one."""
        body = {"Container": container, "Force": True}
        with contextlib.suppress(NotFound):
            await self.http.probe(_change("POST", f"/networks/{network}/disconnect", body=body))

    # --- events ---------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def events(
        self, *, labels: Sequence[str] = (), actions: Sequence[str] = ()
    ) -> AsyncIterator[AsyncIterator[ContainerEvent]]:
        """Stream container events. No event after entering the context is missed.

        Only containers that have all ``labels``, with any value, are included. The iteration raises
        EngineUnavailable when the engine goes away.
        """
        dialect = await self.dialect()
        event_names = dialect.events
        engine_actions = [event_names.get(action, action) for action in actions]
        filters = {"type": ["container"], "event": engine_actions}
        if dialect.filters_label_names:
            filters["label"] = list(labels)
        async with (
            self.http.stream_objects(
                EngineRequest(
                    "GET",
                    "/events",
                    query={"filters": json.dumps({k: v for k, v in filters.items() if v})},
                    read_timeout=FOREVER,
                )
            ) as messages,
            contextlib.aclosing(_events(messages, event_names, labels)) as events,
        ):
            yield events


async def _events(
    messages: AsyncIterator[Json], event_names: Mapping[str, str], labels: Sequence[str]
) -> AsyncGenerator[ContainerEvent, None]:
    """Parse and filter container events. ``event_names`` maps Docker's actions to the engine's."""
    actions = {engine_action: action for action, engine_action in event_names.items()}
    async for message in messages:
        actor = message.get("Actor") or {}
        action = str(message.get("Action", ""))
        attributes = actor.get("Attributes") or {}
        if not all(label in attributes for label in labels):
            continue
        yield ContainerEvent(
            action=actions.get(action, action),
            container_id=str(actor.get("ID", "")),
            attributes=attributes,
        )
    raise EngineUnavailable("the Docker Engine ended its stream of events")


def _change(
    method: str, path: str, *, query: Mapping[str, str] | None = None, body: Json = None
) -> EngineRequest:
    return EngineRequest(method, path, query, body, read_timeout=CHANGE_TIMEOUT)


def _name(image: str) -> str:
    """Quote an image's name as a path: slashes, colons and @ stay."""
    return quote(image, safe="/:@")


def _image_and_tag(name: str) -> tuple[str, str]:
    """Split an image name for ``/images/create``, which pulls all tags unless it gets one."""
    if "@" in name:
        return name, ""
    head, colon, tag = name.rpartition(":")
    if not colon or "/" in tag:  # the colon of a registry's port
        return name, "latest"
    return head, tag
