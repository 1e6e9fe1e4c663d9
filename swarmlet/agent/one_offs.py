"""Runs one-offs: containers that live as long as the connection of their client.

Only that connection starts a container, and nothing is stored from which it could start again.
What a crash of the daemon leaves is removed by :mod:`.networks.attachments`. A detached one-off
lives as long as its record instead, also while the daemon is away.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.agent import lent_paths
from swarmlet.agent.networks.attachments import AttachmentManager
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.tasks.executor import (
    TemplateContextProvider,
    require_confined_volumes,
    require_volumes,
)
from swarmlet.agent.tasks.mounts import TaskMounts
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.tasks.store import TaskHandle
from swarmlet.agent.viewer_sockets import ViewerSockets
from swarmlet.agent.volumes.one_offs import MountPlan, plan_mounts
from swarmlet.agent.volumes.postgres_servers import require_only_server_for_one_off
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core import one_offs as bodies
from swarmlet.engine.core.versions import parse_version
from swarmlet.engine.core.volumes import mask_passwords
from swarmlet.engine.open_files import DefaultOpenFiles
from swarmlet.engine.read_ahead import ReadAhead
from swarmlet.engine.task_slice import TaskSlice
from swarmlet.errors import (
    EngineError,
    FailedPrecondition,
    NotFound,
    PreparationFailed,
    SwarmletError,
    first_error,
)
from swarmlet.model.json_types import JsonObject
from swarmlet.model.objects import ContainerReport
from swarmlet.model.one_offs import (
    LentPath,
    OneOffEnded,
    OneOffNote,
    OneOffOrder,
    OneOffStarted,
    ResizeOneOff,
    with_request,
)
from swarmlet.rpc import one_offs as streams
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.core.messages import Assignment
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.multiplex import Multiplexer, SharedStream
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import log
from swarmlet.runtime.splice import splice

#: Seconds after which the client hears that it waits for a pull.
_SLOW_PULL: Final = 1.0

#: Timeout in seconds for each step of the clean-up. What is left is removed later.
_CLEANUP_TIMEOUT: Final = 10.0


class OneOffHost(NamedTuple):
    """The parts of the agent that one-offs use."""

    engine: Engine
    puller: ImagePuller
    payloads: PayloadStore
    networks: NetworkManager
    attachments: AttachmentManager
    viewer_sockets: ViewerSockets
    protected_volumes: Collection[str]
    open_files: DefaultOpenFiles
    task_slice: TaskSlice
    tasks: Callable[[], Iterable[TaskHandle]]


async def serve_one_off(
    host: OneOffHost, start: streams.StartOneOff, manager: RemoteNode, stream: TlsStream
) -> None:
    """Run a one-off container for its client, and remove it however the connection ends."""
    with host.attachments.holding(start.task.task_id):
        client = Multiplexer(await streams.accept(stream, manager.host), manager.host)
        one_off = _OneOff(host, start)
        try:
            await client.serve(partial(one_off.serve, client))
            await one_off.stop_without_client()
        finally:
            if not one_off.is_detached:
                await one_off.remove()  # noqa: ASYNC102 - it shields itself
    if one_off.is_detached:
        await trio.aclose_forcefully(stream)
        await host.attachments.wait_unrecorded(start.task.task_id)
        await one_off.remove()


class _OneOff:
    def __init__(self, host: OneOffHost, start: streams.StartOneOff) -> None:
        self._host = host
        self._engine = host.engine
        self._start = start
        self._ident = start.task.task_id
        self._templates = TemplateContextProvider(host.engine)
        #: Whether its container stays when the client has left.
        self.is_detached = False
        self._container = ""
        self._attached: trio.abc.HalfCloseableStream | None = None
        self._lent: list[tuple[LentPath, SharedStream]] = []

    async def serve(self, client: Multiplexer) -> None:
        control = Channel[OneOffOrder](await client.accept(), OneOffOrder, peer="the client")
        streams_of_command = await client.accept()
        self._lent = [(path, await client.accept()) for path in self._start.request.lent_paths]
        try:
            ended = await self._run_while_recorded(control, streams_of_command)
        except* SwarmletError as errors:
            error = first_error(errors)
            assert error is not None
            ended = _failure(error)
        if client.loss is not None:
            return  # it is stopped in order, not killed
        await streams_of_command.send_eof()
        if not self.is_detached:
            await self.remove()
            with trio.move_on_after(_CLEANUP_TIMEOUT):
                await self._host.attachments.on_disconnect(self._ident, "")
        with suppress(ConnectionLost):
            await control.send(ended)

    async def _run_while_recorded(
        self, control: Channel[OneOffOrder], client: SharedStream
    ) -> OneOffEnded:
        task = replace(
            self._start.task, attachments=await self._host.attachments.wait_recorded(self._ident)
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._fail_without_record)
            await self._create(task, control)
            for path, stream in self._lent:
                await lent_paths.receive(self._engine, self._container, path, stream)
            if self._start.request.runs_in_background:
                ended = await self._start_detached()
            elif self._start.request.detach:
                ended = await self._run_and_keep(control, client)
            else:
                ended = await self._run(control, client)
            for path, stream in self._lent:
                if path.is_returned and not ended.error:
                    await lent_paths.give_back(self._engine, self._container, path, stream)
            nursery.cancel_scope.cancel()
        return ended

    async def _fail_without_record(self) -> None:
        """Raise NotFound as soon as the cluster has deleted the one-off's record.

        The one-off must end then: its addresses are free, and its service's network policy no
        longer holds.
        """
        await self._host.attachments.wait_unrecorded(self._ident)
        raise NotFound(f"the one-off was ended: {self._start.task.service_name} was removed")

    # --- the container --------------------------------------------------------------------------

    async def _create(self, task: Assignment, control: Channel[OneOffOrder]) -> None:
        host, engine = self._host, self._engine
        if unsupported := convert.too_new(task, parse_version(engine.api_version)):
            raise PreparationFailed(unsupported)
        await self._pull(control)
        image = await host.puller.engine_name(task)
        config = (await engine.image(image)).get("Config") or {}
        if convert.task_id_of(config):
            # This node would take the container for that task, or remove it as a leftover.
            raise PreparationFailed(f"the image has the label {convert.TASK_LABEL}")
        payloads = host.payloads.with_payloads(self._start.payloads)
        files = await payloads.prepare(task, self._templates.for_task)
        endpoints = await host.networks.prepare(task)
        task = await host.viewer_sockets.provide(await self._templates.expand(task))
        await require_volumes(engine, task, host.protected_volumes)
        await require_confined_volumes(engine, task)
        plan = await plan_mounts(engine, self._start, task.spec.container, config)
        await control.send(*plan.notes)
        mounts = TaskMounts(engine, payloads.mount_folders, host.tasks())
        requested = await self._as_requested(task, plan)
        requested, mounted = await mounts.before_create(requested, files, image)
        body = convert.create_body(requested, endpoints, mounted, api=str(engine.api or ""))
        await self._create_container(
            bodies.one_off_body(body | {"Image": image}, self._start, owns_data=plan.owns_data)
        )
        await require_only_server_for_one_off(engine, requested.spec.container, self._container)
        # With the service's own user: it must be able to write what a one-off of root has placed.
        for warning in await mounts.before_start(task, files, self._container):
            await control.send(OneOffNote(warning, is_warning=True))
        for endpoint in endpoints[1:]:
            await engine.connect(endpoint.network, self._container, endpoint.address)

    async def _pull(self, control: Channel[OneOffOrder]) -> None:
        async def tell_client() -> None:
            await trio.sleep(_SLOW_PULL)
            image = self._start.task.spec.container.image.partition("@")[0]
            await control.send(OneOffNote(f"pulling {image} on {self._start.node_name}"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(tell_client)
            # Without its service, whose tag would count as refreshed although it was not.
            await self._host.puller.fetch(replace(self._start.task, service_id=""))
            nursery.cancel_scope.cancel()

    async def _as_requested(self, task: Assignment, plan: MountPlan) -> Assignment:
        lent = lent_paths.volumes_for(self._start.request.lent_paths)
        container = replace(task.spec.container, mounts=(*plan.mounts, *lent))
        if self._start.request.image:
            container = replace(container, user=await self._user_beside())
        container = with_request(container, self._start.request)
        return replace(task, spec=replace(task.spec, container_spec=container))

    async def _user_beside(self) -> str:
        """The ``UID:GID`` of the main process of the task that this one-off runs beside.

        Only that user can open the files of the process in ``/proc``.
        """
        pid = convert.parse_container(await self._engine.inspect(self._start.beside)).pid
        try:
            return bodies.user_of(
                await trio.Path(f"/proc/{pid}/status").read_text(errors="replace")
            )
        except OSError:
            raise FailedPrecondition("the task has ended") from None

    async def _create_container(self, body: JsonObject) -> None:
        incarnation = await self._engine.incarnation()
        await self._host.open_files.add_to(body, incarnation.name)
        await self._host.task_slice.add_to(body, incarnation.name)
        self._container = await self._engine.create_shielded(self._start.name, body)

    async def _start_detached(self) -> OneOffEnded:
        try:
            # The client may use the container's ID as soon as it has it, on any manager.
            await self._report(running=True)
            # Cancelled in the middle, it could run although its client is told that it does not.
            with trio.CancelScope(shield=True):
                await self._engine.start(self._container)
                self.is_detached = True
        except (EngineError, NotFound) as exc:
            return _failure(exc, bodies.status_of_bad_command(exc.message))
        return OneOffEnded(0, container_id=self._container)

    async def _run_and_keep(
        self, control: Channel[OneOffOrder], client: SharedStream
    ) -> OneOffEnded:
        await self._report(running=True)
        ended = await self._run(control, client)
        if not ended.error:
            # The script's next step must not wait for it. If no manager answers, the command has
            # still succeeded, and the node's next comparison reports its end.
            with trio.move_on_after(_CLEANUP_TIMEOUT), suppress(SwarmletError):
                await self._report(running=False)
            await self._close_attached()
            self.is_detached = True
        return ended

    async def _report(self, *, running: bool) -> None:
        report = ContainerReport(self._ident, self._container, self._start.name, running=running)
        await self._host.attachments.report_one_offs([report])

    async def _run(self, control: Channel[OneOffOrder], client: SharedStream) -> OneOffEnded:
        engine, request = self._engine, self._start.request
        try:
            self._attached = await engine.attach(self._container)  # first, or output would be lost
            await engine.start(self._container)
        except (EngineError, NotFound) as exc:
            return _failure(exc, bodies.status_of_bad_command(exc.message))
        if request.tty and request.console_size:  # engines before 23.0 learn it only so
            await self._resize(*request.console_size)
        await control.send(OneOffStarted())
        pid = convert.parse_container(await engine.inspect(self._container)).pid
        output = ReadAhead(self._attached, Path(f"/proc/{pid}").exists)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_orders, control)
            nursery.start_soon(output.run)
            await splice(client, trio.StapledStream(self._attached, output))
            if request.tty:  # after the engine's keys for detaching, nobody could reach it again
                await engine.stop(self._container)
            status = await engine.wait(self._container)
            nursery.cancel_scope.cancel()
        if convert.parse_container(await engine.inspect(self._container)).oom_killed:
            await control.send(OneOffNote("the one-off ran out of memory", is_warning=True))
        return OneOffEnded(status)

    async def _follow_orders(self, control: Channel[OneOffOrder]) -> None:
        while True:
            order = await control.receive()
            if isinstance(order, ResizeOneOff):
                await self._resize(order.lines, order.columns)
            else:
                await self._engine.stop(self._container)

    async def _resize(self, lines: int, columns: int) -> None:
        with suppress(EngineError, NotFound):  # the command has ended
            await self._engine.resize(self._container, lines, columns)

    # --- the end --------------------------------------------------------------------------------

    async def stop_without_client(self) -> None:
        """Stop a command whose client is gone.

        Its input stays open. At an EOF, a database's client would commit half of a dump.
        """
        if not self._container or self._attached is None:
            return
        log.info("one-off-abandoned", container=self._start.name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_discard, self._attached)
            with suppress(SwarmletError):  # the removal kills it
                await self._engine.stop(self._container)
            nursery.cancel_scope.cancel()

    async def remove(self) -> None:
        """Remove the container and its files, also if this task is cancelled."""
        with trio.move_on_after(_CLEANUP_TIMEOUT, shield=True), suppress(SwarmletError):
            if self._container:
                await self._engine.remove(self._container)
                self._container = ""
        self._host.payloads.release(self._ident)
        self._host.viewer_sockets.close(self._ident)
        await self._close_attached()

    async def _close_attached(self) -> None:
        if self._attached is not None:
            attached, self._attached = self._attached, None
            await trio.aclose_forcefully(attached)


def _failure(error: SwarmletError, exit_status: int | None = None) -> OneOffEnded:
    message = mask_passwords(error.message)
    return OneOffEnded(exit_status or error.exit_status, message, error.code, error.advice)


async def _discard(output: trio.abc.ReceiveStream) -> None:
    """Read and discard a command's output, so that a full pipe cannot block its shutdown."""
    with suppress(trio.BrokenResourceError):
        async for _ in output:
            pass
