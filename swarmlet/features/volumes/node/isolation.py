"""Creates a service's container on substitute volumes, where it can reach nothing real."""

from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager

import trio
from msgspec.structs import replace

from swarmlet.agent.tasks.executor import TemplateContextProvider
from swarmlet.agent.tasks.mounts import TaskMounts
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.model.isolation import on_copies
from swarmlet.model.secret_files import files_of
from swarmlet.model.specs import ContainerSpec, Mount
from swarmlet.model.volumes.requests import VERIFY_LABEL
from swarmlet.rpc.core.messages import Assignment, Payloads


def withheld_mounts(spec: ContainerSpec, volumes: Mapping[str, str]) -> list[Mount]:
    """The mounts of a task whose files its isolated container lacks."""
    kept = {mount.target for mount in on_copies(spec, volumes).mounts if mount.source}
    kept.update(file.path for file in files_of(spec))
    return [mount for mount in spec.mounts if mount.source and mount.target not in kept]


class IsolatedContainers:
    """Methods raise SwarmletError."""

    def __init__(self, engine: Engine, puller: ImagePuller, files: PayloadStore) -> None:
        self._engine = engine
        self._puller = puller
        self._files = files
        self._templates = TemplateContextProvider(engine)

    async def prepare(self, name: str, task: Assignment) -> Assignment:
        """Pull a task's image, and fill in its templates for the container ``name``."""
        await self._puller.fetch(task)
        return await self._templates.expand(replace(task, task_id=name))

    @asynccontextmanager
    async def created(
        self, task: Assignment, payloads: Payloads, volumes: Mapping[str, str]
    ) -> AsyncGenerator[str]:
        """Yield the ID of a prepared task's container, which must be started within the block.

        It has no network, replaces that of an earlier try, and is removed with the ``volumes``.
        """
        name = task.task_id
        with trio.CancelScope(shield=True):  # the engine would refuse a second removal meanwhile
            await self._engine.remove(name)
        files = self._files.with_payloads(payloads)
        try:
            prepared = await files.prepare(task, self._templates.for_task)
            container = on_copies(task.spec.container, volumes)
            spec = replace(task.spec, container_spec=container, log_driver=None)
            task = replace(task, spec=spec)
            image = await self._puller.engine_name(task)
            mounts = TaskMounts(self._engine, files.mount_folders)
            created, mounted = await mounts.before_create(task, prepared, image)
            body = convert.create_body(created, files=mounted)
            body |= {"Image": image, "Labels": {VERIFY_LABEL: name}}
            body["HostConfig"]["NetworkMode"] = "none"
            container_id = await self._engine.create_shielded(name, body)
            await mounts.before_start(task, prepared, container_id)
            yield container_id
        finally:
            files.release(name)  # a container that runs keeps its files
