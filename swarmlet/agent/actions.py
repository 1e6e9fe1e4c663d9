"""The calls to the engine that carry out what :mod:`swarmlet.agent.lifecycle` decided."""

from typing import assert_never

import trio
from msgspec.structs import replace

from swarmlet.agent import volumes
from swarmlet.agent.facts import TemplateContextProvider
from swarmlet.agent.files import PayloadStore
from swarmlet.agent.keeping import TaskPersister
from swarmlet.agent.lifecycle import ActionFailure, TaskAction
from swarmlet.agent.places import TaskNetworks
from swarmlet.agent.pulls import ImagePuller
from swarmlet.agent.units import TaskHandle
from swarmlet.agent.watch import EngineWatcher
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container
from swarmlet.engine.core.versions import parse_version
from swarmlet.errors import EngineError, NotFound, PreparationFailed
from swarmlet.model.objects import TaskState
from swarmlet.model.template_expansion import expand_spec, has_templates
from swarmlet.model.templates import BadTemplate
from swarmlet.rpc.core.messages import Assignment


class TaskExecutor:
    """Acts on a unit's container, and lets the unit learn what came of it."""

    def __init__(
        self,
        engine: Engine,
        watch: EngineWatcher,
        endpoints: TaskNetworks,
        files: PayloadStore,
        persister: TaskPersister,
        *,
        calls: trio.CapacityLimiter,
    ) -> None:
        self._engine = engine
        self._watch = watch
        self._endpoints = endpoints
        self._files = files
        self._facts = TemplateContextProvider(engine)
        self._persister = persister
        self._pulls = ImagePuller(engine)
        self._calls = calls
        # Fewer creates at once than starts, so that the first tasks start while others are created.
        self._creates = trio.CapacityLimiter(max(1, int(calls.total_tokens) // 3))

    def awaits_payloads(self, unit: TaskHandle) -> bool:
        """Whether a task needs something that only managers have, and none has spoken yet."""
        return self._files.awaits_payloads(unit.task)

    async def execute(self, unit: TaskHandle, action: TaskAction) -> None:
        """Do one thing. Raises EngineUnavailable, or an EngineError that a later try may not get.

        A refusal that repeating will not change is noted on the unit instead.
        """
        unit.acting = True
        try:
            await self._call(unit, action)
        except (EngineError, PreparationFailed, NotFound) as exc:
            await self._handle_refusal(unit, action, exc)
        finally:
            unit.acting = False

    async def _call(self, unit: TaskHandle, action: TaskAction) -> None:
        match action:
            case TaskAction.WAIT:
                pass
            case TaskAction.PULL:
                await self._pull(unit)
            case TaskAction.CREATE:
                await self._create(unit)
            case TaskAction.START:
                self._will_run(unit)
                await self._persister.wait_persisted(unit)
                if self._watch.mark_starting(unit):
                    await (
                        self._endpoints.wait_ready()
                    )  # else its own first connections would be refused
                async with self._calls:
                    await self._start(unit)
                await self._watch.inspect(unit)
            case TaskAction.STOP:
                await self._stop(unit)
            case TaskAction.REMOVE:
                async with self._calls:
                    await self._engine.remove(unit.container_ref)
                self._watch.observe(unit, None)
            case _:
                assert_never(action)

    async def _pull(self, unit: TaskHandle) -> None:
        with trio.CancelScope() as scope:
            unit.pulling = scope
            try:
                await self._pulls.fetch(unit.task)
                unit.pulled = True
                unit.observe(image_missing=False)
            finally:
                unit.pulling = None

    async def _create(self, unit: TaskHandle) -> None:
        async with self._creates:
            if unsupported := convert.too_new(unit.task, parse_version(self._engine.api_version)):
                raise PreparationFailed(unsupported)
            self._will_run(unit)  # so that it is on disk when the container is made
            task = await self._expand_templates(unit.task)
            endpoints = await self._endpoints.prepare(task)
            mounted = await self._files.prepare(unit.task, self._facts.for_task)
            files = [(mount.source, mount.target) for mount in mounted]
            body = convert.create_body(task, endpoints, files, api=str(self._engine.api or ""))
            container_id = await self._engine.create(unit.task.name, body)
        task_id = unit.task.task_id
        self._watch.observe(unit, Container(id=container_id, task_id=task_id, state="created"))
        unit.observe(
            remark=await volumes.volume_mismatch_warning(self._engine, task.spec.container.mounts)
        )

    async def _expand_templates(self, task: Assignment) -> Assignment:
        """A task with the templates of its spec filled in. Raises PreparationFailed."""
        container = task.spec.container
        if not has_templates(container):
            return task
        try:
            container = expand_spec(container, await self._facts.for_task(task))
        except BadTemplate as exc:
            raise PreparationFailed(str(exc)) from exc
        return replace(task, spec=replace(task.spec, container_spec=container))

    def _will_run(self, unit: TaskHandle) -> None:
        """Note under which engine a container is about to run: one that dies with it says no more.

        (:mod:`swarmlet.agent.reboot`.)
        """
        if unit.seen_in != self._watch.incarnation:
            unit.seen_in = self._watch.incarnation
            self._persister.mark_dirty()

    async def _start(self, unit: TaskHandle) -> None:
        """Start a container in all of its networks: a daemon may have died after the create.

        And with its files: a host that went down has lost them, and bridges that we made.
        """
        await self._files.prepare(unit.task, self._facts.for_task)
        if len(unit.task.attachments) > 1 or not (await self._engine.dialect()).makes_bridges:
            connected = convert.networks_of(await self._engine.inspect(unit.container_ref))
            for endpoint in await self._endpoints.prepare(unit.task):
                if endpoint.network not in connected:
                    await self._engine.connect(
                        endpoint.network, unit.container_ref, endpoint.address
                    )
        await self._engine.start(unit.container_ref)

    async def _stop(self, unit: TaskHandle) -> None:
        # Not under the limit: a stop waits for the grace period, not for the engine.
        has_spec = unit.task.spec.container_spec is not None  # else a stranger: the engine knows
        grace = convert.stop_seconds(unit.task.spec) if has_spec else None
        if has_spec and _needs_draining(unit):
            with trio.CancelScope() as scope:
                unit.draining = scope
                await self._endpoints.drain_connections(unit.task)
            unit.draining = None
        await self._engine.stop(unit.container_ref, grace=grace)
        await self._watch.inspect(unit)

    # --- refusals -------------------------------------------------------------------------------

    async def _handle_refusal(
        self, unit: TaskHandle, action: TaskAction, exc: EngineError | PreparationFailed | NotFound
    ) -> None:
        """Judge an answer that repeating will not change."""
        no_image = isinstance(exc, NotFound) and "no such image" in exc.message.lower()
        if action is TaskAction.CREATE and no_image and not unit.pulled:
            unit.observe(image_missing=True)
        elif action is TaskAction.CREATE and isinstance(exc, EngineError) and exc.status == 409:
            await self._adopt_by_name(unit, exc)
        elif action in (TaskAction.CREATE, TaskAction.PULL, TaskAction.START):
            unit.observe(failure=ActionFailure(action=action, message=exc.message))
            if action is TaskAction.START:
                await self._watch.inspect(unit)
        elif isinstance(exc, NotFound):
            self._watch.observe(unit, None)
        else:
            raise exc  # a stop or a removal that the engine cannot do now: again, later

    async def _adopt_by_name(self, unit: TaskHandle, conflict: EngineError) -> None:
        """The name is taken: by this task, when a create was cut off before its answer came."""
        try:
            container = convert.parse_container(await self._engine.inspect(unit.task.name))
        except NotFound:
            return  # it went away meanwhile: create again
        if container.task_id == unit.task.task_id:
            self._watch.observe(unit, container)
        else:
            unit.observe(failure=ActionFailure(action=TaskAction.CREATE, message=conflict.message))


def _needs_draining(unit: TaskHandle) -> bool:
    """Whether a manager took a task out of service; one that failed has nothing to answer with."""
    stop_requested = unit.task.desired > TaskState.RUNNING and not unit.gone
    return stop_requested and not unit.known.state(unit.task).ended
