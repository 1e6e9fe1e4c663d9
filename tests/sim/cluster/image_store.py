"""The cluster's image store with its real catalog and leader, but without layers.

The real one moves layers in threads and over sockets, and looks up the names of registries.
"""

from contextlib import suppress
from types import SimpleNamespace

import trio
from swarmlet.features.images import messages, service
from swarmlet.features.images.node import NodeImages
from swarmlet.features.images.remote import RegistryAddress, RegistryRefusal
from swarmlet.model.images.store import STORE_HOST, STORE_PORTS, ImageReference
from swarmlet.model.objects import StoredImage
from swarmlet.model.specs import Platform

from tests.fakes.fake_engine import Refusal
from tests.sim.cluster.laptop.blocking import run_blocking, wait
from tests.sim.cluster.machine import PROCESS
from tests.sim.cluster.registry import Registry, Release


async def push_to_store(machine, image: str, *, built_for: str = "", **options) -> str:
    """Push a new release to a machine's store, and return ``name:tag@digest``.

    The options are those of :meth:`Registry.build`.
    """
    reference = ImageReference.parse(image)
    release = machine.world.registry.build(**options)
    stacks = (built_for,) if built_for else ()
    record = _record(reference, release, tags=(reference.tag,), built_for=stacks)
    is_committed = trio.Event()

    async def commit() -> None:
        store = await machine.process.node.part(NodeImages).service()
        await store.call_catalog(messages.CommitImage(record))
        is_committed.set()

    machine.process.start_soon(commit)
    await is_committed.wait()
    return f"{reference.name}:{reference.tag}@{release.digest}"


def _record(reference: ImageReference, release: Release, **fields) -> StoredImage:
    return StoredImage(
        id=f"{reference.repository}@{release.digest}",
        blobs={release.digest: 4096},
        platforms=tuple(Platform(architecture=name, os="linux") for name in release.architectures),
        **fields,
    )


def _registry() -> Registry:
    return PROCESS.get().machine.world.registry


class _Repository:
    def __init__(self, _endpoint, reference: ImageReference, login: str, _recent=None) -> None:
        self._reference = reference
        self._login = login

    async def release(self, **parts: str) -> Release:
        if "daemon" in _registry().throttled:
            raise RegistryRefusal(f"{self._reference.registry} answers HTTP 429")
        try:
            return await _registry().find(self._reference._replace(**parts), self._login)
        except Refusal as refusal:
            server = self._reference.registry
            raise RegistryRefusal(f"{server} answers HTTP {refusal.status}") from None

    async def digest_of_tag(self, tag: str) -> str:
        with suppress(RegistryRefusal):
            return (await self.release(tag=tag, digest="")).digest
        return ""


class _Store(service.ImageService):
    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await self._supervise_maintenance()

    async def repair(self, held) -> None:
        """Do nothing: it would take each layer for lost."""

    async def maintain_blobs(self, request) -> None:
        if isinstance(request, messages.CopyImage):
            await self.call_catalog(messages.CommitCopy(request.image_id))
        else:
            await super().maintain_blobs(request)

    async def volumes_in_registry(self, reference, login) -> list[str]:
        return list((await _Repository(None, reference, login).release()).volumes)

    async def volumes_in_store(self, image) -> list[str]:
        return list(_registry().releases[image.digest].volumes)

    async def _download(self, remote, reference, architectures) -> StoredImage:
        release = await remote.release()
        return _record(reference, release, cached=True, architectures=tuple(sorted(architectures)))

    async def _commit(self, image) -> None:
        await self.call_catalog(messages.CommitImage(image))


async def _find_endpoints(server: str, _engine_info) -> list[RegistryAddress]:
    return [RegistryAddress(server)]


async def _in_greenlet(work):
    """Run a thread's work so that it can call into the event loop; ``run_in_place`` cannot."""
    try:
        return await run_blocking(work)
    except OSError as error:
        raise service.DiskFailed(f"the image store failed: {error}") from error


def _listen() -> SimpleNamespace:
    return SimpleNamespace(getsockname=lambda: (STORE_HOST, STORE_PORTS[0]))


REPLACEMENTS = [
    (service, "ImageService", _Store),
    (service, "RemoteRepository", _Repository),
    (service, "find_endpoints", _find_endpoints),
    (service, "_listen", _listen),
    (service, "_in_thread", _in_greenlet),
    (trio.from_thread, "run", lambda function, *arguments, **_: wait(function, *arguments)),
]
