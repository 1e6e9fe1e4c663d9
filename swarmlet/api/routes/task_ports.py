"""``forward``: carries a client's connections to a service's port over one API connection."""

from contextlib import AsyncExitStack
from typing import Final

import trio

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, require_upgrade, upgrade
from swarmlet.api.routes.one_offs import exact_service, node_failure
from swarmlet.control import one_offs
from swarmlet.errors import FailedPrecondition, InvalidInput, NotFound, SwarmletError, Unavailable
from swarmlet.model.objects import Service, Task
from swarmlet.model.one_offs import ForwardRequest
from swarmlet.rpc import one_offs as streams
from swarmlet.rpc.channel import OlderPeer
from swarmlet.rpc.multiplex import Multiplexer, SharedStream
from swarmlet.runtime.splice import splice

#: Seconds for which a connection waits for a task that is being replaced, and between its tries.
PATIENCE: Final = 30.0
_RETRY: Final = 0.5


async def forward_port(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/services/{id}/forward``: connect streams to a port of a service's task."""
    service = exact_service(await fresh_view(call), call.params["id"])
    request = await call.body(ForwardRequest)
    require_upgrade(call)
    if not 0 < request.port < 65_536:
        raise InvalidInput(f"Port: {request.port} is not between 1 and 65535")
    tasks = one_offs.tasks_in(call.backend.view(), service, request.slot)
    forwarder = _PortForwarder(call, service.spec.name, request)
    if not any(task.is_active for task in tasks):
        raise forwarder.no_task()
    if task := forwarder.choose_task(service):
        await policy.require_enterable(call, task)
    shared = Multiplexer(await upgrade(call), "the client")

    async def accept_all() -> None:
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(forwarder.serve, await shared.accept())

    await shared.serve(accept_all)
    return ApiResponse(status=101)


class _NotYet(Exception):
    """A connection has failed in a way that the replacement of a task explains."""

    def __init__(self, error: SwarmletError) -> None:
        self.error = error


class _PortForwarder:
    """Finds a task for each connection. The service is known by name: it may be created anew."""

    def __init__(self, call: ApiCall, name: str, request: ForwardRequest) -> None:
        self._call = call
        self._name = name
        self._request = request
        self._last_task = ""

    def no_task(self) -> FailedPrecondition:
        return FailedPrecondition(
            ".".join(filter(None, (self._name, self._request.slot))) + " does not run",
            advice=f"swarmlet service why {self._name} tells why",
        )

    def choose_task(self, service: Service) -> Task | None:
        """Choose the task for the next connection; None if none runs.

        It is the previous task as long as that serves, because an application may keep sessions in
        memory.
        """
        view = self._call.backend.view()
        tasks = one_offs.tasks_in(view, service, self._request.slot)
        running = [task for task in tasks if one_offs.has_process(view, task)]
        same = (task for task in running if task.id == self._last_task and task.serves)
        return next(same, running[0] if running else None)

    async def serve(self, client: SharedStream) -> None:
        try:
            async with AsyncExitStack() as stack:
                await splice(client, await self._connect(stack))
        except SwarmletError as exc:
            client.close("; ".join(filter(None, (exc.message, exc.advice))))
        client.close()

    async def _connect(self, stack: AsyncExitStack) -> trio.abc.HalfCloseableStream:
        deadline = trio.current_time() + PATIENCE
        while True:
            try:
                return await self._try_once(stack)
            except _NotYet as failure:
                if trio.current_time() >= deadline:
                    raise failure.error from None
            await trio.sleep(_RETRY)

    async def _try_once(self, stack: AsyncExitStack) -> trio.abc.HalfCloseableStream:
        call = self._call
        if not call.caller.is_admin:
            await call.backend.barrier()  # a manager that is cut off may have outdated rights
        task = self.choose_task(exact_service(call.backend.view(), self._name))
        if task is None:
            raise _NotYet(self.no_task())
        request = streams.ConnectToTask(task.container_id, self._request.port)
        nodes = call.backend.nodes()
        try:
            await policy.require_enterable(call, task)
            stream = await streams.offer(nodes, task.node_id, streams.TASK_PORT, request)
            node = await streams.begin(await stack.enter_async_context(stream))
        except OlderPeer as exc:
            raise node_failure(call, task.node_id, exc) from exc
        except Unavailable as exc:
            raise _NotYet(node_failure(call, task.node_id, exc)) from exc
        except NotFound as exc:  # its container has just ended
            raise _NotYet(self.no_task()) from exc
        except FailedPrecondition as exc:  # the port is closed
            if task.serves:
                raise
            raise _NotYet(exc) from exc
        self._last_task = task.id
        return node
