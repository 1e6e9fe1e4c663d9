"""The client of the local engine, with one method for each API call.

Calls raise the errors of :mod:`swarmlet.engine.http`.
"""

import contextlib
import json
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

import trio

from swarmlet.engine import incarnation
from swarmlet.engine.connection import FOREVER, unix_connector
from swarmlet.engine.core.dialect import READ_TIMEOUT, EngineDialect, EngineRequest, Json
from swarmlet.engine.core.networks import NETWORK_LABEL, network_body
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.incarnation import Incarnation
from swarmlet.engine.own_events import OwnEventFilter
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.model.forwarding import NetworkRecord
from swarmlet.runtime.clock import Seconds

#: Creating and starting wait for disks and, with many at once, for each other.
CHANGE_TIMEOUT: Final = Seconds(120.0)

#: Silence in a pull. Unpacking a large layer on a slow disk says nothing for minutes.
PULL_SILENCE: Final = Seconds(600.0)

#: How much longer than the grace period a stop may take: the kill, the clean-up of the mounts.
STOP_MARGIN: Final = Seconds(60.0)


class ContainerEvent(NamedTuple):
    """Something that happened to a container."""

    action: str
    container_id: str
    attributes: Mapping[str, str]


#: Seconds between two looks whether a command in a container has ended.
_EXEC_CHECK: Final = 0.25


class Engine:
    """The engine behind one unix socket.

    ``api`` is the socket of this daemon's own API: the same engine as clients meet it there, which
    removes nothing that the cluster uses.
    """

    def __init__(self, socket_path: Path | str, *, api: Path | None = None) -> None:
        self.socket_path = Path(socket_path)
        self.api = api
        self._connect = unix_connector(socket_path)
        #: For what needs more than the calls below: the API's proxy, and managers of other nodes.
        self.http = EngineHttpClient(self._connect)
        self.own_events = OwnEventFilter()

    @property
    def api_version(self) -> str:
        """The API version in use (``1.41``), "" before the first call."""
        return self.http.api_version

    # --- the engine itself ----------------------------------------------------------------------

    async def ping(self) -> None:
        """Return when the engine answers."""
        await self.http.probe(EngineRequest("GET", "/_ping", version=None))

    async def version(self) -> Json:
        """``GET /version``."""
        return await self.http.call(EngineRequest("GET", "/version", version=None))

    async def dialect(self) -> EngineDialect:
        """How it differs from other engines."""
        await self.http.versions(READ_TIMEOUT)
        return self.http.dialect

    async def info(self) -> Json:
        """``GET /info``."""
        info = await self.http.call(EngineRequest("GET", "/info"))
        return self.http.dialect.normalize_info(info)

    async def incarnation(self) -> Incarnation:
        """Which life of the engine this is; see :mod:`swarmlet.engine.incarnation`."""
        if not (await self.dialect()).holds_containers:
            return await trio.to_thread.run_sync(incarnation.host_incarnation)
        stream = await self._connect()
        async with stream:
            raw = stream.socket.getsockopt(
                socket.SOL_SOCKET, socket.SO_PEERCRED, incarnation.UCRED.size
            )
        return await trio.to_thread.run_sync(incarnation.engine_incarnation, raw)

    # --- images ---------------------------------------------------------------------------------

    async def image(self, name: str) -> Json:
        """Inspect an image. Raises NotFound."""
        return await self.http.call(EngineRequest("GET", f"/images/{_name(name)}/json"))

    async def pull(self, name: str, *, auth: str = "", plain_http: bool = False) -> str:
        """Pull an image; returns its digest (``sha256:…``) as the registry named it, "" if not.

        A failure in the middle is an EngineError. ``plain_http``: the registry is on loopback.
        """
        image, tag = _image_and_tag(name)
        digest = ""
        request = EngineRequest("POST", "/images/create", query={"fromImage": image, "tag": tag})
        if plain_http:
            request = (await self.dialect()).pull_from_loopback(name, request)
        async with self.http.stream_objects(
            request._replace(headers=_auth(auth), read_timeout=PULL_SILENCE)
        ) as messages:
            async for message in messages:
                if "error" in message:
                    raise EngineError(str(message["error"]), status=500)
                status = str(message.get("status", ""))
                if status.startswith("Digest: "):
                    digest = status.removeprefix("Digest: ")
        return digest

    async def untagged_digests(self) -> list[str]:
        """The names with digests of images that have no tag in the same repository.

        The containerd image store lists a digest for each tag, and removes the tag with it.
        """
        names: list[str] = []
        for image in await self.http.call(EngineRequest("GET", "/images/json")):
            tagged = {tag.rpartition(":")[0] for tag in image.get("RepoTags") or ()}
            names += (n for n in image.get("RepoDigests") or () if n.split("@")[0] not in tagged)
        return names

    async def remove_image(self, name: str) -> None:
        """Remove a name, and its image if that has no other. One in use is an EngineError."""
        path = f"/images/{_name(name)}"
        await self.http.call(EngineRequest("DELETE", path, read_timeout=CHANGE_TIMEOUT))

    # --- containers -----------------------------------------------------------------------------

    async def containers(self, *, labels: Sequence[str] = (), networks: Sequence[str] = ()) -> Json:
        """List all containers, running or not, that have all these labels.

        Of ``networks`` (names or identifiers) each one is in some, unless there are none.
        """
        filters = {"label": list(labels)} | ({"network": list(networks)} if networks else {})
        query = {"all": "1", "filters": json.dumps(filters)}
        return await self.http.call(EngineRequest("GET", "/containers/json", query=query))

    async def create(self, name: str, body: Mapping[str, Json]) -> str:
        """Create a container; returns its identifier."""
        answer = await self.http.call(
            EngineRequest(
                "POST",
                "/containers/create",
                query={"name": name},
                body=body,
                read_timeout=CHANGE_TIMEOUT,
            )
        )
        return str(answer["Id"])

    async def start(self, container: str) -> None:
        """Start a container. One that runs already is fine."""
        await self.http.call(
            EngineRequest("POST", f"/containers/{container}/start", read_timeout=CHANGE_TIMEOUT)
        )

    async def inspect(self, container: str) -> Json:
        """Inspect a container."""
        details = await self.http.call(EngineRequest("GET", f"/containers/{container}/json"))
        return self.http.dialect.normalize_container(details)

    async def stats(self, container: str) -> Json:
        """What a container has used since its start. Raises NotFound."""
        query = {"stream": "false", "one-shot": "true"}
        request = EngineRequest("GET", f"/containers/{container}/stats", query=query)
        response = await self.http.call(request)
        if not response or "cpu_stats" not in response:  # Podman says 200 before it looks
            raise NotFound(f"container {container} has ended")
        return response

    async def checks_health(self) -> bool:
        """Whether it checks the health of containers when it is time; else it must be asked to."""
        dialect = await self.dialect()
        if dialect.times_checks:
            return True
        on_systemd = await trio.Path("/run/systemd/system").exists()
        return on_systemd and dialect.supports_systemd(await self.info())

    async def check_health(self, container: str, *, within: Seconds) -> None:
        """Have it check the health of a container now; what comes of that is an event."""
        request = (await self.dialect()).check_health(container)
        await self.http.probe(request._replace(read_timeout=Seconds(within + STOP_MARGIN)))

    async def volume(self, name: str) -> Json:
        """Inspect a volume. Raises NotFound."""
        return await self.http.call(EngineRequest("GET", f"/volumes/{name}"))

    async def volumes(self) -> Json:
        """List all volumes."""
        return (await self.http.call(EngineRequest("GET", "/volumes")))["Volumes"] or []

    async def volume_users(self, names: Collection[str]) -> Json:
        """List the containers, running or not, that mount one of these volumes."""
        query = {"all": "1", "filters": json.dumps({"volume": list(names)})}
        return await self.http.call(EngineRequest("GET", "/containers/json", query=query))

    async def create_volume(self, name: str, labels: Mapping[str, str]) -> None:
        """Create a local volume."""
        body = {"Name": name, "Labels": dict(labels)}
        await self.http.call(
            EngineRequest("POST", "/volumes/create", body=body, read_timeout=CHANGE_TIMEOUT)
        )

    async def remove_volume(self, name: str) -> None:
        """Remove a volume with its data. One that is gone is fine."""
        with contextlib.suppress(NotFound):
            await self.volume(name)  # else Podman removes one whose name begins like this
            await self.http.call(EngineRequest("DELETE", f"/volumes/{name}", read_timeout=FOREVER))

    async def stop(self, container: str, *, grace: Seconds | None = None, signal: str = "") -> None:
        """Send the stop signal, and SIGKILL after ``grace``; returns when the container ended.

        Without a grace the container's own counts, which may be long: then there is no time-out.
        ``signal`` replaces the container's own stop signal; engines before API 1.42 ignore it.
        """
        query = {} if grace is None else {"t": str(_ceil_seconds(grace))}
        if signal:
            query["signal"] = signal
        silence = FOREVER if grace is None else Seconds(grace + STOP_MARGIN)
        await self.http.call(
            EngineRequest(
                "POST", f"/containers/{container}/stop", query=query, read_timeout=silence
            )
        )

    async def execute(self, container: str, command: Sequence[str]) -> str:
        """Begin a command in a container, as its own user; returns the command's identifier."""
        ident = await self.create_exec(container, command)
        await self.http.call(EngineRequest("POST", f"/exec/{ident}/start", body={"Detach": True}))
        return ident

    async def create_exec(
        self, container: str, command: Sequence[str], *, attach: bool = False
    ) -> str:
        """Prepare such a command; with ``attach`` for :meth:`start_attached`."""
        body = {"Cmd": list(command), "AttachStdout": attach, "AttachStderr": attach}
        with self.own_events.creating_exec(container, command):
            answer = await self.http.call(
                EngineRequest("POST", f"/containers/{container}/exec", body=body)
            )
            ident = str(answer["Id"])
            self.own_events.record_exec(ident)
        return ident

    def start_attached(
        self, ident: str
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Begin a command; its output comes in the frames of the engine's multiplexed stream."""
        request = EngineRequest("POST", f"/exec/{ident}/start", body={"Detach": False})
        return self.http.stream_bytes(request)

    async def inspect_exec(self, ident: str) -> Json:
        """Inspect a command in a container. Raises NotFound."""
        return await self.http.call(EngineRequest("GET", f"/exec/{ident}/json"))

    async def exit_code(self, ident: str) -> int | None:
        """How a command ended; None while it runs."""
        details = await self.inspect_exec(ident)
        return None if details["Running"] else int(details["ExitCode"])

    async def wait_exit_code(self, ident: str, seconds: float) -> int | None:
        """How a command ended; None if it still runs after so many seconds."""
        with trio.move_on_after(seconds):
            while True:
                await trio.sleep(_EXEC_CHECK)
                if (status := await self.exit_code(ident)) is not None:
                    return status
        return None

    async def remove(self, container: str) -> None:
        """Remove a container and its anonymous volumes, by force. One that is gone is fine."""
        with contextlib.suppress(NotFound):
            await self.http.call(
                EngineRequest(
                    "DELETE",
                    f"/containers/{container}",
                    query={"force": "1", "v": "1"},
                    read_timeout=CHANGE_TIMEOUT,
                )
            )

    # --- networks -------------------------------------------------------------------------------

    async def list_local_networks(self) -> Json:
        """List the copies of the cluster's networks."""
        dialect = await self.dialect()
        entries = await self.http.call(dialect.list_networks(NETWORK_LABEL))
        networks = [dialect.normalize_network(entry) for entry in entries]
        for network in networks:
            self.own_events.record_network(
                str(network["Id"]), str(network["Labels"][NETWORK_LABEL])
            )
        return networks

    async def create_local_network(self, record: NetworkRecord, *, bridge: str, mtu: int) -> str:
        """Create such a copy; returns its identifier. One of that name is an EngineError (409)."""
        dialect = await self.dialect()
        api = (await self.http.versions()).newest
        request = dialect.create_network(network_body(record, bridge=bridge, mtu=mtu, api=api))
        with self.own_events.creating_network(record.name):
            answer = await self.http.call(request._replace(read_timeout=CHANGE_TIMEOUT))
            network_id = str(answer.get("Id") or answer["id"])
            self.own_events.record_network(network_id, record.id)
        return network_id

    async def remove_network(self, network: str) -> None:
        """Remove a network. One that is gone is fine; one that has containers is an EngineError."""
        with contextlib.suppress(NotFound):
            await self.http.call(
                EngineRequest("DELETE", f"/networks/{network}", read_timeout=CHANGE_TIMEOUT)
            )

    async def connect(self, network: str, container: str, address: str) -> None:
        """Give a container a place in a further network."""
        body = {
            "Container": container,
            "EndpointConfig": {"IPAMConfig": {"IPv4Address": address}},
        }
        await self.http.probe(
            EngineRequest(
                "POST", f"/networks/{network}/connect", body=body, read_timeout=CHANGE_TIMEOUT
            )
        )

    async def disconnect(self, network: str, container: str) -> None:
        """Take a container out of a network, by force. One that is not in it is fine."""
        body = {"Container": container, "Force": True}
        with contextlib.suppress(NotFound):
            await self.http.probe(
                EngineRequest(
                    "POST",
                    f"/networks/{network}/disconnect",
                    body=body,
                    read_timeout=CHANGE_TIMEOUT,
                )
            )

    # --- events ---------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def events(
        self, *, labels: Sequence[str] = (), actions: Sequence[str] = ()
    ) -> AsyncIterator[AsyncIterator[ContainerEvent]]:
        """Stream events of containers. Nothing that happens after entering is missed.

        Their containers have all ``labels``, with any value.
        Iteration ends by EngineUnavailable when the engine goes away.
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
    messages: AsyncIterator[Json], words: Mapping[str, str], labels: Sequence[str]
) -> AsyncGenerator[ContainerEvent, None]:
    """``words`` are the engine's own for Docker's."""
    actions = {engine_action: action for action, engine_action in words.items()}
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


def _name(image: str) -> str:
    """Quote an image's name as a path: slashes, colons and @ stay."""
    return quote(image, safe="/:@")


def _image_and_tag(name: str) -> tuple[str, str]:
    """Split as ``/images/create`` wants it: the tag apart (else all tags come), a digest not."""
    if "@" in name:
        return name, ""
    head, colon, tag = name.rpartition(":")
    if not colon or "/" in tag:  # the colon of a registry's port
        return name, "latest"
    return head, tag


def _auth(auth: str) -> dict[str, str]:
    return {"X-Registry-Auth": auth} if auth else {}


def _ceil_seconds(grace: Seconds) -> int:
    """Round up: the engine counts whole seconds, and a grace must never become none."""
    return int(-(-grace // 1))
