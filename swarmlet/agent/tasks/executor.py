"""The executor: calls to the engine that carry out the next step of a task."""

import math
from collections.abc import Collection, Iterable, Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Final, assert_never

import trio
from msgspec.structs import replace

from swarmlet.agent.core import sidecars
from swarmlet.agent.core.lifecycle import ActionFailure, TaskAction
from swarmlet.agent.description import describe_node
from swarmlet.agent.logs.keeper import LogKeeper
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.tasks.hooks import HookRunner
from swarmlet.agent.tasks.monitor import EngineWatcher
from swarmlet.agent.tasks.mounts import TaskMounts, needs_work
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.tasks.start_checks import require_architecture
from swarmlet.agent.tasks.store import TaskHandle, TaskHandles, TaskPersister
from swarmlet.agent.tasks.takeover import ContainerHandover
from swarmlet.agent.viewer_sockets import ViewerSockets
from swarmlet.agent.volumes import other_writers
from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.agent.volumes.postgres_servers import (
    InspectedTask,
    require_no_plain_server,
    require_only_server,
)
from swarmlet.agent.volumes.stamps import read_stamp, wrong_volume
from swarmlet.agent.volumes.version_trial import UncreatedTask, VersionTrials
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core import volumes as core_volumes
from swarmlet.engine.core.convert import Container
from swarmlet.engine.core.versions import parse_version
from swarmlet.engine.open_files import DefaultOpenFiles
from swarmlet.engine.task_slice import TaskSlice
from swarmlet.errors import (
    EngineError,
    NotFound,
    PreparationFailed,
    SwarmletError,
)
from swarmlet.model import template_expansion, templates
from swarmlet.model.hooks import PRE_STOP, hooks_of
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeDescription, TaskState
from swarmlet.model.sidecars import is_companion
from swarmlet.model.specs import Driver, Mount, VolumeOptions
from swarmlet.model.template_expansion import TemplateContext, has_templates
from swarmlet.model.volumes.labels import DATABASE, is_local_volume
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log
from swarmlet.runtime.clock import WallClock

#: The exit code of a process that got SIGKILL.
_KILLED: Final = 137


class TaskExecutor:
    """Pulls, creates, starts, stops or removes a task's container, and records the result."""

    def __init__(  # noqa: PLR0913 - the worker wires it once
        self,
        engine: Engine,
        watcher: EngineWatcher,
        networks: NetworkManager,
        payloads: PayloadStore,
        persister: TaskPersister,
        *,
        handles: TaskHandles,
        calls: trio.CapacityLimiter,
        protected_volumes: Collection[str] = (),
        pauser: ContainerPauser | None = None,
        logs: LogKeeper | None = None,
        viewer_sockets: ViewerSockets,
        puller: ImagePuller,
        clock: WallClock,
    ) -> None:
        self._viewer_sockets = viewer_sockets
        self._engine = engine
        self._watcher = watcher
        self._handles = handles
        self._networks = networks
        self._payloads = payloads
        self._mounts = TaskMounts(engine, payloads.mount_folders, handles)
        self._templates = TemplateContextProvider(engine)
        self._persister = persister
        self._puller = puller
        self._calls = calls
        self._protected_volumes = protected_volumes
        self._pauser = pauser
        self._logs = logs
        self._hooks = HookRunner(engine, watcher.secrets_of)
        self._version_trials = VersionTrials(engine)
        self._open_files = DefaultOpenFiles(engine)
        self._task_slice = TaskSlice(engine)
        self._handover = ContainerHandover(
            engine,
            watcher,
            handles,
            persister,
            archive_log=self._archive_log,
            expand=self._templates.expand,
            clock=clock,
        )
        # Fewer creates at once than starts, so that the first tasks start while others are created.
        self._creates = trio.CapacityLimiter(max(1, int(calls.total_tokens) // 3))

    def awaits_payloads(self, handle: TaskHandle) -> bool:
        """Whether a task needs secrets or configs not received since the daemon started."""
        return self._payloads.awaits_payloads(handle.as_mounted(handle.task))

    async def execute(self, handle: TaskHandle, action: TaskAction) -> None:
        """Run one lifecycle action. Raises EngineUnavailable, or an EngineError worth a retry.

        A start also raises VolumeInUse. A permanent failure is recorded on the handle instead.
        """
        handle.acting = True
        try:
            await self._call(handle, action)
        except (EngineError, PreparationFailed, NotFound) as exc:
            await self._handle_refusal(handle, action, exc)
        finally:
            handle.acting = False

    async def _call(self, handle: TaskHandle, action: TaskAction) -> None:
        match action:
            case TaskAction.WAIT:
                pass
            case TaskAction.PULL:
                await self._pull(handle)
            case TaskAction.CREATE:
                await self._create(handle)
            case TaskAction.START:
                await self._record_and_start(handle)
            case TaskAction.POST_START:
                await self._run_post_start(handle)
            case TaskAction.STOP:
                await self._stop(handle)
            case TaskAction.REMOVE:
                await self._archive_log(handle.task.task_id)
                async with self._calls:
                    await self._engine.remove(handle.container_ref)
                self._watcher.observe(handle, None)
            case _:
                assert_never(action)

    async def _archive_log(self, task_id: str) -> None:
        if self._logs is not None:
            await self._logs.archive_before_removal(task_id)

    async def _record_and_start(self, handle: TaskHandle) -> None:
        await self._require_only_postgres(handle)
        if other_writers.written_mounts(handle.task):
            # At each start: after a boot, the engine may have started such a container first.
            task = await self._templates.expand(handle.task)
            handle.observe(other_writer=await other_writers.check_other_writers(self._engine, task))
            running = [other.task for other in self._handles if other.has_process]
            other_writers.require_only_writer(handle.task, running)
        self._record_incarnation(handle)
        main = self._handles.main_of(handle)
        if main and main.live_container:
            handle.joined = main.live_container.started_at
            if handle.observed.container and not handle.observed.container.created:
                handle.observe(host_ended=True)  # it is no failure if this start is put off
        await self._persister.wait_persisted(handle)
        if self._watcher.mark_starting(handle):
            await self._networks.wait_ready()  # or its first connections are refused
        async with self._calls:
            await self._start(handle)
        await self._watcher.inspect(handle)

    async def _require_only_postgres(self, handle: TaskHandle) -> None:
        """Raise VolumeInUse if a task would be the second PostgreSQL server on a data folder."""
        starting = await self._with_pgdata(handle)
        if starting is None:
            return
        # Tasks that are being started count, so two that start at once cannot both pass.
        others = [other for other in self._handles if other is not handle and other.has_process]
        running = [await self._with_pgdata(other) for other in others]
        await require_only_server(self._engine, starting, filter(None, running))
        await require_no_plain_server(self._engine, starting)

    async def _with_pgdata(self, handle: TaskHandle) -> InspectedTask | None:
        """A task and its container, if that has the variable ``PGDATA``."""
        container = handle.observed.container
        if container is None or not container.pgdata or handle.task.spec.container_spec is None:
            return None
        return InspectedTask(await self._templates.expand(handle.task), container)

    async def _may_join(self, handle: TaskHandle) -> bool:
        """Inspect a sidecar's main container again, which may have restarted a moment ago."""
        if main_handle := self._handles.get(handle.task.main_task):
            await self._watcher.inspect(main_handle)
            main_handle.wake()
        main = self._handles.main_of(handle)
        is_same = main and main.live_container and main.live_container.started_at == handle.joined
        return bool(is_same) and sidecars.may_start(handle.task, main)

    async def _pull(self, handle: TaskHandle) -> None:
        with trio.CancelScope() as scope:
            handle.pulling = scope
            try:
                await self._pull_with_newest_login(handle)
                handle.pulled = True
                handle.observe(image_missing=False)
            finally:
                handle.pulling = None

    async def _pull_with_newest_login(self, handle: TaskHandle) -> None:
        """Pull a task's image; retry if its registry login was renewed during a failed pull."""
        while True:
            task = handle.task
            try:
                return await self._puller.fetch(task, refresh=self._is_new_version(handle))
            except EngineError:
                if handle.task.registry_auth == task.registry_auth:
                    raise

    def _is_new_version(self, handle: TaskHandle) -> bool:
        """Whether no task of this version of the service has a container on this node.

        A restart after a crash must not bring a database its tag's next major release.
        """
        task = handle.task
        if task.kept_container:
            return False
        same_service = (h for h in self._handles if h.task.service_id == task.service_id)
        return not any(h.observed.container and h.task.spec == task.spec for h in same_service)

    async def _create(self, handle: TaskHandle) -> None:
        may_refresh = not handle.pulled and await self._puller.may_be_outdated(handle.task)
        if may_refresh and self._is_new_version(handle):
            handle.observe(image_missing=True)
            return
        with trio.CancelScope() as scope:
            handle.preparing = scope
            try:
                await self._require_usable_data(handle)
            finally:
                handle.preparing = None
        if scope.cancel_called:
            return
        main = self._handles.main_of(handle)
        if await self._handover.is_possible(handle, main.container_id if main else ""):
            await self._take_over(handle)
            return
        async with self._creates:
            if unsupported := convert.too_new(handle.task, parse_version(self._engine.api_version)):
                raise PreparationFailed(unsupported)
            self._record_incarnation(handle)  # early, so that it is on disk by the start
            task = await self._templates.expand(handle.task)
            await require_volumes(self._engine, task, self._protected_volumes)
            await require_confined_volumes(self._engine, task)
            task = await self._viewer_sockets.provide(task)
            endpoints = await self._networks.prepare(task)
            files = await self._payloads.prepare(handle.task, self._templates.for_task)
            image = await self._puller.engine_name(task)
            mounted, files = await self._mounts.before_create(task, files, image)
            body = convert.create_body(mounted, endpoints, files, api=str(self._engine.api or ""))
            if task.main_task:
                main = self._handles.main_of(handle)
                if main is None or not main.container_id:
                    return  # it was removed meanwhile
                body = convert.in_namespace_of(body, main.container_id)
            body["Image"] = image
            if convert.is_killed_first(task.spec):
                declared = await self._puller.declared_volumes(handle.task, image)
                convert.spare_image_data(body, task.spec, declared)
            if task.desired is TaskState.READY:  # a task that works may stop for this one
                await require_architecture(self._engine, body["Image"], task)
            if self._logs is not None:
                rotation = self._logs.rotation
                incarnation = self._watcher.incarnation
                if config := await rotation.log_config(task.spec, body["Image"], incarnation):
                    body["HostConfig"]["LogConfig"] = config
            await self._open_files.add_to(body, self._watcher.incarnation)
            await self._task_slice.add_to(body, self._watcher.incarnation)
            container_id = await self._engine.create(handle.task.name, body)
        self._handles.record_takeover(handle, None)
        task_id = handle.task.task_id
        volumes = frozenset(m.source for m in task.spec.container.mounts if m.type == "volume")
        joined = main.container_id if main else ""
        created = Container(
            id=container_id,
            task_id=task_id,
            first_task=task_id,
            state="created",
            volumes=volumes,
            joined_container=joined,
        )
        self._watcher.observe(handle, created)
        if any(mount.source and not mount.read_only for mount in task.spec.container.mounts):
            # Only an inspection shows whether its image makes it a database.
            handle.stale = True
        handle.observe(remark=await self._volume_warnings(task, container_id))

    async def _take_over(self, handle: TaskHandle) -> None:
        """Prepare a task with the container of its predecessor, once that has ended."""
        task = await self._templates.expand(handle.task)
        await require_volumes(self._engine, task, self._protected_volumes)
        self._record_incarnation(handle)
        await self._handover.take(handle)
        if handle.observed.container is not None:
            # A trial of its database has used them. The container mounts those of its first task.
            self._payloads.release(task.task_id)
            handle.observe(remark=await self._volume_warnings(task, handle.container_ref))

    async def _require_usable_data(self, handle: TaskHandle) -> None:
        """Raise PreparationFailed if a database's new task cannot open the running server's data.

        A task without a container never counts as prepared, so its predecessor keeps running.
        """
        if not DATABASE.read(handle.task.service_labels):
            return
        predecessors = (h for h in self._handles if h.slot == handle.slot and h is not handle)
        server = next((h for h in predecessors if h.has_process and not h.is_stopping), None)
        running = await self._with_pgdata(server) if server else None
        if running is None:
            return
        task = await self._templates.expand(handle.task)
        image = await self._puller.engine_name(task)
        try:
            await self._engine.image(image)
        except NotFound:
            return  # the creation fails too, and is repeated after a pull
        files = await self._payloads.prepare(handle.task, self._templates.for_task)
        _, files = await self._mounts.before_create(task, files, image)
        if refusal := await self._version_trials.refusal(
            UncreatedTask(task, image, files), running
        ):
            raise PreparationFailed(refusal.message(self._watcher.secrets_of(handle)))

    async def _volume_warnings(self, task: Assignment, container_id: str) -> str:
        """Warnings for the user about a task's volumes, joined into one line."""
        remarks = [await volume_mismatch_warning(self._engine, task.spec.container.mounts)]
        if task.volumes:
            remarks += core_volumes.hidden_data_warnings(
                await self._engine.inspect(container_id), task.volumes
            )
        return "; ".join(filter(None, remarks))

    def _record_incarnation(self, handle: TaskHandle) -> None:
        """Record under which run of the engine a task's container is about to start.

        After an engine restart, this shows which containers died with the engine.
        """
        if handle.seen_in != self._watcher.incarnation:
            handle.seen_in = self._watcher.incarnation
            self._persister.mark_dirty()

    async def _start(self, handle: TaskHandle) -> None:
        """Start a container, after restoring its missing networks, secrets and configs.

        The daemon may have died right after the create, and a reboot removes files and bridges.
        """
        if handle.task.volumes:  # after a reboot, the disk may be another one
            task = await self._templates.expand(handle.task)
            await require_volumes(self._engine, task, self._protected_volumes)
        if handle.task.confined_to:  # another task may have created a volume since the last check
            await require_confined_volumes(self._engine, await self._templates.expand(handle.task))
        files = await self._payloads.prepare(
            handle.as_mounted(handle.task), self._templates.for_task
        )
        if needs_work(handle.task.spec.container):
            task = handle.as_mounted(await self._templates.expand(handle.task))
            unapplied = await self._mounts.before_start(task, files, handle.container_ref)
            handle.observe(unapplied="; ".join(unapplied))
        await self._viewer_sockets.provide(handle.task, handle.files_id)
        await self._connect(handle)
        if not handle.task.main_task or await self._may_join(handle):
            await self._engine.start(handle.container_ref)
            self._watcher.mark_running(handle)

    async def _connect(self, handle: TaskHandle) -> None:
        """Connect a container to those networks of its task in which it lacks its address."""
        is_taken_over = handle.observed.takeover is not None
        has_all = len(handle.task.attachments) <= 1 and not is_taken_over
        if has_all and (await self._engine.dialect()).makes_bridges:
            return
        endpoints = await self._networks.prepare(handle.task)
        if is_taken_over:
            await self._handover.refit(handle, endpoints)
        connected = convert.networks_of(await self._engine.inspect(handle.container_ref))
        for endpoint in endpoints:
            if endpoint.network not in connected:
                await self._engine.connect(endpoint.network, handle.container_ref, endpoint.address)

    async def _run_post_start(self, handle: TaskHandle) -> None:
        container = handle.observed.container
        assert container is not None
        failure = await self._hooks.after_start(handle)
        await self._watcher.inspect(handle)
        if failure == "":
            handle.observe(prepared=container.started_at)
            self._persister.mark_dirty()
        # A hook dies with its container, whose own exit then tells more.
        elif failure and handle.runs(container):
            handle.observe(failure=ActionFailure(TaskAction.POST_START, failure))

    async def _run_pre_stop(self, handle: TaskHandle) -> None:
        """Run a task's ``pre_stop`` hooks, once for each start of its container.

        A failed hook does not keep the task running, because that would block every update and
        drain.
        """
        container = handle.observed.container
        if container is None or handle.pre_stopped == container.started_at:
            return  # the engine has failed to stop it, and this is another attempt
        failure = await self._hooks.before_stop(handle)
        handle.pre_stopped = container.started_at
        handle.observe(unprepared_stop=failure)
        if failure:
            log.warning("pre-stop-failed", task=handle.task.name, reason=failure)

    async def _stop(self, handle: TaskHandle) -> None:
        """Stop a task's container, after its clients have finished."""
        # No call limit here: a stop mostly waits for the grace period.
        has_spec = handle.task.spec.container_spec is not None  # an orphan has none
        grace = convert.stop_seconds(handle.task.spec) if has_spec else None
        # The task at whose address the clients are; None if no client is to be waited for.
        served = handle.task if has_spec and _needs_draining(handle) else None
        stops_last = is_companion(handle.task.service_labels)
        has_lost_main = False
        container = handle.observed.container
        if handle.task.main_task and container:
            main = self._handles.main_of(handle)
            if main is None or sidecars.has_lost_namespace(main, container, handle.joined):
                has_lost_main = True
                served = None  # it has no network any more, and so no clients
                # A long grace period would delay the restart of its group. But a companion outlives
                # its main task in every planned stop, and needs its time then.
                is_planned = stops_last and main is not None and main.must_stop
                if not is_planned:
                    grace = min(sidecars.LOST_GRACE, convert.stop_seconds(handle.task.spec))
            elif served or main.must_stop:
                # Clients use the main task's address: at its own, a sidecar would find none.
                served = replace(main.task, desired=max(main.task.desired, handle.task.desired))
        if served:
            await self._drain_connections(handle, served)
            if stops_last and await self._is_needed_by_main(handle):
                return
        if handle.task.desired is TaskState.SHUTDOWN:
            # Else the next daemon would take the exit for a crash, or for a job's success.
            await self._persister.wait_persisted(handle)
        with self._pauser.stopping(handle.container_ref) if self._pauser else nullcontext():
            if hooks_of(handle.task.spec, PRE_STOP):
                await self._run_pre_stop(handle)
            began = trio.current_time()
            await self._engine.stop(handle.container_ref, grace=grace)
            took = trio.current_time() - began
        if has_lost_main:
            # Otherwise its exit would count as a failure, even if its main task recovers.
            handle.observe(host_ended=True)
        await self._watcher.inspect(handle)
        handle.observe(killed_after=_killed_after(handle.observed.container, grace, took))

    async def _drain_connections(self, handle: TaskHandle, served: Assignment) -> None:
        """Wait until the clients of ``served`` have finished: this task, or its main task."""
        with trio.CancelScope() as scope:
            handle.draining = scope
            await self._networks.drain_connections(served)
        handle.draining = None
        owner = self._handles.get(served.task_id)
        if owner and _needs_draining(owner):
            owner.is_drained = True  # or a main task would wait again after its sidecars

    async def _is_needed_by_main(self, companion: TaskHandle) -> bool:
        """Whether a companion sidecar must keep running until its main task has stopped."""
        # A client that removes a stack may remove the companion first. Without the wait, it would
        # stop just before the main task that needs it gets the same order.
        await trio.sleep(sidecars.COMPANION_WAIT)
        main = self._handles.main_of(companion)
        return main is not None and main.needs(companion.task)

    # --- refusals -------------------------------------------------------------------------------

    async def _handle_refusal(
        self,
        handle: TaskHandle,
        action: TaskAction,
        exc: EngineError | PreparationFailed | NotFound,
    ) -> None:
        """Record an engine's refusal of an action on the handle, or raise it for a retry."""
        no_image = isinstance(exc, NotFound) and "no such image" in exc.message.lower()
        if action is TaskAction.CREATE and no_image and not handle.pulled:
            handle.observe(image_missing=True)
        elif action is TaskAction.CREATE and isinstance(exc, EngineError) and exc.status == 409:
            await self._adopt_by_name(handle, exc)
        elif action in (TaskAction.CREATE, TaskAction.PULL, TaskAction.START):
            handle.observe(
                failure=ActionFailure(
                    action=action, message=core_volumes.mask_passwords(exc.message)
                )
            )
            if action is TaskAction.START:
                await self._watcher.inspect(handle)
        elif isinstance(exc, NotFound):
            self._watcher.observe(handle, None)
        else:
            raise exc  # a failed stop or removal is retried later

    async def _adopt_by_name(self, handle: TaskHandle, conflict: EngineError) -> None:
        """Resolve a name conflict: adopt the container if an interrupted create left it."""
        try:
            container = convert.parse_container(await self._engine.inspect(handle.task.name))
        except NotFound:
            return  # it was removed meanwhile: create again
        if container.task_id == handle.task.task_id:
            self._watcher.observe(handle, container)
        else:
            handle.observe(
                failure=ActionFailure(action=TaskAction.CREATE, message=conflict.message)
            )


def _killed_after(container: Container | None, grace: float | None, took: float) -> int | None:
    """The grace period in whole seconds, if a stop that ``took`` so long ended with a kill."""
    if container is None or grace is None or took < grace:
        return None
    is_killed = container.exit_code == _KILLED and not container.oom_killed
    return math.ceil(grace) if is_killed else None


def _needs_draining(handle: TaskHandle) -> bool:
    """Whether to drain a task's connections: its stop is planned, and it has not failed."""
    stop_requested = handle.observed.must_stop(handle.task) and not handle.gone
    return stop_requested and not (handle.is_drained or handle.observed.state(handle.task).ended)


# --- template context ---------------------------------------------------------------------------


class TemplateContextProvider:
    """Provides the values for a task's templates. Queries the engine once, on first use."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._node: NodeDescription | None = None

    async def for_task(self, task: Assignment) -> TemplateContext:
        """The values for a task's templates. Raises EngineUnavailable or EngineError."""
        if self._node is None:
            self._node = await describe_node(self._engine)
        return TemplateContext(
            service_id=task.service_id,
            service_name=task.service_name,
            labels=task.service_labels,
            node_id=task.node_id,
            hostname=self._node.hostname,
            platform=self._node.platform,
            task_id=task.task_id,
            task_name=task.name,
            slot=task.slot,
            job=task.job,
        )

    async def expand(self, task: Assignment) -> Assignment:
        """A task with the templates of its spec filled in. Raises PreparationFailed."""
        container = task.spec.container
        if not has_templates(container):
            return task
        try:
            container = template_expansion.expand_spec(container, await self.for_task(task))
        except templates.BadTemplate as exc:
            raise PreparationFailed(str(exc)) from exc
        return replace(task, spec=replace(task.spec, container_spec=container))


# Checks that the existing volumes of this node match a task's spec.
#
# An engine uses an existing volume as it is, whatever the options of the mount. So if a stack file
# changes a volume's server, nodes that have the volume keep using the old server.

#: Timeout in seconds for inspecting a task's volumes, which may call a volume plugin.
VOLUME_INSPECT_TIMEOUT: Final = 2.0


async def require_volumes(engine: Engine, task: Assignment, protected: Collection[str]) -> None:
    """Raise PreparationFailed if a task's managed volume is missing, unreadable or outdated."""
    for name in (mount.source for mount in task.spec.container.mounts):
        stamp = task.volumes.get(name, 0)
        if not stamp and name not in protected:
            continue
        try:
            folder = Path((await engine.volume(name))["Mountpoint"])
            actual_stamp = await read_stamp(folder) if stamp else 0
            reason = wrong_volume(name, actual_stamp) if actual_stamp < stamp else ""
        except NotFound:
            reason = f"volume {name} was removed, but not by swarmlet"
        except OSError as exc:
            reason = f"volume {name} cannot be read: {exc.strerror}"
        if reason:
            # Only the managers know whether a copy or a backup exists, and which is newer.
            advice = f"swarmlet volume inspect {name} shows its copies and backups"
            raise PreparationFailed(f"{reason}; {advice}")


async def require_confined_volumes(engine: Engine, task: Assignment) -> None:
    """Raise PreparationFailed if a deployer's task would get more than a volume of its stack."""
    if not task.confined_to:
        return
    names = (mount.source for mount in task.spec.container.mounts if is_local_volume(mount))
    for name in core_volumes.unchecked_volumes(task.confined_to, task.granted_volumes, names):
        with suppress(NotFound):
            if problem := core_volumes.confined_volume_problem(
                task.confined_to, await engine.volume(name)
            ):
                raise PreparationFailed(problem)


async def volume_mismatch_warning(engine: Engine, mounts: Iterable[Mount]) -> str:
    """Name the existing volumes whose options differ from those of their mounts, or return ""."""
    warnings = []
    with trio.move_on_after(VOLUME_INSPECT_TIMEOUT):
        for mount in filter(_has_volume_options, mounts):
            try:
                volume = await engine.volume(mount.source)
            except SwarmletError:  # it does not exist yet, or the start will fail too
                continue
            if different := mismatched_options(mount, volume):
                names = ", ".join(different)
                warnings.append(
                    f"volume {mount.source} already exists with other options ({names})"
                )
    return "; ".join(warnings)


def _has_volume_options(mount: Mount) -> bool:
    """Whether a named volume's mount specifies driver options, or is defined by a stack."""
    options = mount.volume_options
    is_named = mount.type == "volume" and mount.source
    return bool(is_named and options and (options.driver_config or STACK_LABEL in options.labels))


def mismatched_options(mount: Mount, volume: Json) -> list[str]:
    """The names of the options in which a volume differs from its mount. Values may be secret.

    A mount without options accepts any volume, except one that its own stack created.
    """
    options = mount.volume_options or VolumeOptions()
    stack = options.labels.get(STACK_LABEL)
    is_of_stack = stack and (volume.get("Labels") or {}).get(STACK_LABEL) == stack
    if options.driver_config is None and not is_of_stack:
        return []
    driver = options.driver_config or Driver()
    actual_options = volume.get("Options") or {}
    different = []
    if _normalized_driver(driver.name) != _normalized_driver(volume.get("Driver", "")):
        different.append("driver")
    for name in sorted(driver.options.keys() | actual_options.keys()):
        if _comparable_option(driver.options, name) != _comparable_option(actual_options, name):
            different.append(name)
    return different


def _normalized_driver(name: str) -> str:
    """Normalise a volume driver's name: drop ``:latest``, and default to ``local``."""
    return name.removesuffix(":latest") or "local"


def _comparable_option(options: Mapping[str, str], name: str) -> object:
    """A volume option's value for comparison; the order of mount(8) options is ignored."""
    value = options.get(name, "")
    return frozenset(value.split(",")) if name == "o" else value
