"""Connects the store's threads with the daemon: its listener, other nodes, and the engine."""

import base64
import math
import secrets
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.control.images.mirror import Download
from swarmlet.control.images.store import settings
from swarmlet.errors import (
    DiskFailed,
    EngineError,
    FailedPrecondition,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.features.base import FeatureContext
from swarmlet.features.images import messages
from swarmlet.features.images.blobs import BlobStore
from swarmlet.features.images.catalog import ImageCatalog
from swarmlet.features.images.leader import ImageLeader
from swarmlet.features.images.messages import CatalogRequest, ImageReply, ManagersUnreachable
from swarmlet.features.images.recent_manifests import RecentManifests
from swarmlet.features.images.registry import ImageCallback, serve_registry
from swarmlet.features.images.remote import (
    RegistryAddress,
    RemoteRepository,
    find_endpoints,
    first_answer,
)
from swarmlet.features.images.store import ImageStore
from swarmlet.features.images.transfer import REPLY_TIMEOUT, BlobTransfers
from swarmlet.features.images.upstream import UpstreamImage
from swarmlet.model.images import manifests
from swarmlet.model.images.manifests import ImagePlatform
from swarmlet.model.images.store import DIGEST, STORE_HOST, STORE_PORTS, STORE_USER, ImageReference
from swarmlet.model.objects import ImageSource, StoredImage
from swarmlet.obs.audit_entry import AuditEntry, AuditResult, clip
from swarmlet.obs.audit_log import AuditSeries, to_datetime
from swarmlet.rpc import bulk
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import durable, log
from swarmlet.runtime.wakeup import Wakeup

T = TypeVar("T")

#: Format of the store's directory.
FORMAT: Final = 1

#: Limits on local connections: in total, not yet logged in, and the login timeout in seconds.
MAX_CONNECTIONS: Final = 256
MAX_ANONYMOUS: Final = 128
LOGIN_WITHIN: Final = 10.0

#: Seconds for which a request to the managers is retried, for example during an election.
CATALOG_RETRY_FOR: Final = 10.0

#: Seconds from the start to the first sweep, and between two sweeps.
FIRST_SWEEP: Final = 30.0
SWEEP_EVERY: Final = 600.0

#: Seconds between removing a damaged blob and repairing it, so that the waiting pull goes first.
REPAIR_DELAY: Final = 2.0

#: The lost blobs that fit into one request.
MAX_REPORTED: Final = 1000

#: Seconds to keep an idle blob on a node that is not a holder, and to keep an unfinished push.
CACHE_LIFE: Final = 600.0
LEASE_LIFE: Final = 3600.0

#: The holder of the lease on blobs that a backup reads. No repository has this name.
_READER: Final = "a backup"

#: Seconds for the leader's last reply, when the time for a hand-over is up.
_LAST_REPLY_TIMEOUT: Final = 10.0


class _StoreFile(msgspec.Struct):
    format: int
    password: str


class ImageService:
    """This node's running image store. The constructor blocks, and raises SwarmletError."""

    def __init__(self, root: Path, context: FeatureContext, nursery: trio.Nursery) -> None:
        self.password = _load_password(root / "store.json")
        self.engine = context.engine
        self._nodes = context.nodes
        self._context = context
        self._nursery = nursery
        blobs = BlobStore(root)
        self.transfers = BlobTransfers(
            blobs,
            partial(self._on_loop, self._request_blob),
            partial(self._on_loop, self._report_damage),
            port=context.agent.listen_port,
            rng=context.rng,
        )
        self.store = ImageStore(blobs, self.transfers, partial(self._on_loop, self.call_catalog))
        self._listener = _listen()
        self.address = f"{STORE_HOST}:{self._listener.getsockname()[1]}"
        self._token: trio.lowlevel.TrioToken | None = None
        self._catalog: ImageCatalog | None = None
        self._connections = trio.CapacityLimiter(MAX_CONNECTIONS)
        self._anonymous: dict[trio.CancelScope, None] = {}
        self._manifests = RecentManifests()
        self._damaged = Wakeup()
        #: Why the repairs and the cleaning of the store have stopped, or "".
        self.failure = ""
        blobs.on_damaged = self._repair_soon

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._token = trio.lowlevel.current_trio_token()
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(self._listener))
        try:
            self._nursery.start_soon(self._supervise_maintenance)
            task_status.started()
            await trio.serve_listeners(self._serve_local, [listener])
        finally:
            self.transfers.closed.set()

    async def _supervise_maintenance(self) -> None:
        await _supervise(self._maintain)
        self.failure = "an internal error has stopped its repairs and its cleaning; see the log"

    def _on_loop(self, function: Callable[..., Awaitable[T]], *arguments: object) -> T:
        if not self.transfers.closed.is_set():
            with suppress(trio.RunFinishedError, trio.Cancelled):
                return trio.from_thread.run(function, *arguments, trio_token=self._token)
        raise Unavailable("swarmletd is stopping")

    # --- local clients --------------------------------------------------------------------------

    @property
    def registry_auth(self) -> str:
        """The ``X-Registry-Auth`` header with which the engine logs in to this store."""
        login = {"username": STORE_USER, "password": self.password, "serveraddress": self.address}
        return base64.urlsafe_b64encode(msgspec.json.encode(login)).decode()

    async def _serve_local(self, stream: trio.SocketStream) -> None:
        """Serve a local connection. Any local user can connect, so the login has a timeout."""
        token = trio.lowlevel.current_trio_token()
        login = base64.b64encode(f"{STORE_USER}:{self.password}".encode()).decode()
        scope = trio.CancelScope(deadline=trio.current_time() + LOGIN_WITHIN)
        if len(self._anonymous) >= MAX_ANONYMOUS:
            oldest = next(iter(self._anonymous))
            del self._anonymous[oldest]
            oldest.cancel()
        self._anonymous[scope] = None

        def admit() -> None:
            scope.deadline = math.inf
            self._anonymous.pop(scope, None)

        on_login = partial(token.run_sync_soon, admit)
        callbacks = lambda *_: None, partial(self._on_loop, _call, self._record)
        serve = partial(serve_registry, self.store, f"Basic {login}", on_login, *callbacks)
        with scope:
            async with self._connections:
                sock = socket.socket(fileno=stream.socket.detach())
                bulk.allow_large_writes(sock)
                await _supervise(partial(bulk.run_blocking, sock, serve))
        self._anonymous.pop(scope, None)

    async def serve_client(self, sock: socket.socket, *callbacks: ImageCallback) -> None:
        """Serve a client of the API, which needs no further login. Callbacks run on the loop."""
        require, record = (partial(self._on_loop, _call, callback) for callback in callbacks)
        serve = partial(serve_registry, self.store, "", lambda: None, require, record)
        await bulk.run_blocking(sock, serve)

    # --- the engine -----------------------------------------------------------------------------

    async def pull(self, source: ImageSource, task_id: str) -> None:
        """Have the engine pull an image from this node. Raises SwarmletError."""
        while source.cached:
            progress = await self.call_catalog(messages.AwaitCached(task_id))
            assert isinstance(progress, messages.ImageProgress)
            if progress.problem:
                raise Unavailable(progress.problem)
            if not progress.pending:
                break
        name = f"{self.address}/{source.id}"
        try:
            await self.engine.pull(name, auth=self.registry_auth, plain_http=True)
        except (EngineError, NotFound):
            # Engines hide the store's reasons, and do not retry a blob that was damaged.
            await _in_thread(partial(self.store.prefetch, source.id))
            await self.engine.pull(name, auth=self.registry_auth, plain_http=True)

    async def sweep(
        self, *, cache_life: float = 0, lease_life: float = LEASE_LIFE
    ) -> messages.HeldBlobs:
        """Free the space of deleted images, in the store and in the engine."""
        pulled: list[str] = []
        with suppress(SwarmletError):  # first, so that the catalog's answer is newer
            pulled = await self.engine.untagged_digests()
        sweep = partial(self.store.sweep, cache_life=cache_life, lease_life=lease_life)
        held = await _in_thread(sweep)
        for name in pulled:
            address, _, image_id = name.partition("/")
            if address == self.address and image_id not in held.image_ids:
                with suppress(SwarmletError):  # a container uses it
                    await self.engine.remove_image(name)
        return held

    @asynccontextmanager
    async def on_disk(self, image: StoredImage) -> AsyncGenerator[Path]:
        """Fetch and verify an image's blobs. Yields the folder that has them under their digests.

        On a node that is no holder, a later sweep removes them again. Raises SwarmletError.
        """
        blobs = self.store.blobs
        try:
            with blobs.lease(_READER, *image.blobs):
                await _in_thread(partial(self.store.prefetch, image.id))
                await _in_thread(partial(blobs.persist, image.blobs))
                yield blobs.folder
        finally:
            blobs.release(_READER, image.blobs)

    async def disk_usage(self) -> int:
        return await _in_thread(self.store.blobs.disk_usage)

    def _repair_soon(self) -> None:
        """Schedule a repair of damaged blobs. Safe to call from any thread."""
        if self._token is not None:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._damaged.set)

    async def _maintain(self) -> None:
        pause = FIRST_SWEEP
        while True:
            with trio.move_on_after(pause):
                await self._damaged.wait()
                await trio.sleep(REPAIR_DELAY)
            self._damaged.clear()
            pause = SWEEP_EVERY
            try:
                await self.repair(await self.sweep(cache_life=CACHE_LIFE))
            except SwarmletError as exc:
                log.info("images-not-swept", reason=exc.message)

    async def repair(self, held: messages.HeldBlobs) -> None:
        """Fetch the blobs that this node has lost, and report those that no other node sends."""
        await _in_thread(partial(self.store.repair, held.digests))
        if lost := self.store.unrepaired[:MAX_REPORTED]:
            await self.call_catalog(messages.GiveUpCopies(lost))

    # --- handing images over --------------------------------------------------------------------

    async def await_hand_over(
        self, node_id: str, *, leaves: bool = False, force: bool = False
    ) -> messages.ImageProgress:
        """Send one :class:`.messages.AwaitHandOver` to the leader. Raises SwarmletError."""
        progress = await self.call_catalog(messages.AwaitHandOver(node_id, leaves, force))
        assert isinstance(progress, messages.ImageProgress)
        return progress

    async def hand_over(self, node_id: str, seconds: float, *, force: bool = False) -> str:
        """Have other nodes copy a leaving node's images. Returns the problem, or "".

        Raises ManagersUnreachable if no manager has answered at all, or a manager's error.
        """
        deadline = trio.current_time() + seconds
        has_answered = False
        with trio.move_on_at(deadline + _LAST_REPLY_TIMEOUT), suppress(ManagersUnreachable):
            while trio.current_time() <= deadline:
                progress = await self.await_hand_over(node_id, leaves=True, force=force)
                if not progress.pending:
                    return progress.problem
                has_answered = True
        if not has_answered:
            raise ManagersUnreachable("no manager answers")
        return "other nodes have not yet copied the images of this node"

    # --- calls to other nodes -------------------------------------------------------------------

    async def _request_blob(self, peer: Peer, request: messages.GetBlob) -> socket.socket:
        return bulk.detach(await self._nodes.open(peer, messages.BLOB, request))

    async def _report_damage(self, peer: Peer, request: messages.VerifyBlob) -> None:
        with trio.move_on_after(REPLY_TIMEOUT):
            await self._nodes.call(peer, messages.VERIFY, request)

    async def call_catalog(self, request: CatalogRequest) -> ImageReply:
        """Send a catalog request to the managers. Raises their refusal, or Unavailable."""
        try:
            return await self._nodes.call_manager(
                messages.CATALOG, request, retry_for=CATALOG_RETRY_FOR
            )
        except Unavailable as exc:
            failure = ManagersUnreachable if isinstance(exc, ConnectionLost) else Unavailable
            raise failure(f"the image store needs the managers: {exc.message}") from exc

    def _record(self, action: str, image: str) -> None:
        """Audit a local engine's change. The admin is named in the earlier entry of the login."""
        entry = AuditEntry(
            time=to_datetime(self._context.now()),
            client="image store",
            action=action,
            object=clip(image),
            result=AuditResult.OK,
        )
        self._context.audit_log.end(entry, AuditSeries.CLIENT_CHANGES)

    # --- calls from other nodes -----------------------------------------------------------------

    async def send_blob(
        self, request: messages.GetBlob, caller: RemoteNode, stream: TlsStream
    ) -> None:
        """Send a blob to another node, or redirect it."""
        receiver = Peer(caller.node_id, f"{caller.host}:{request.port}")
        serve = partial(self.transfers.serve, request, receiver)
        await bulk.run_blocking(bulk.detach(stream), serve)

    async def maintain_blobs(self, request: messages.VerifyBlob | messages.HolderRequest) -> None:
        """Verify, copy or sweep blobs at another node's request."""
        if isinstance(request, messages.CopyImage):
            await _in_thread(partial(self.store.copy, request.image_id))
        elif isinstance(request, messages.SweepBlobs):
            await self.sweep()
        elif DIGEST.fullmatch(request.digest):
            await _in_thread(partial(self.store.blobs.remove_if_damaged, request.digest))

    def catalog(self) -> ImageCatalog:
        """The image catalog of this node's manager. Raises Unavailable on a worker."""
        manager = self._context.manager()
        if manager is None or manager.replica.view.cluster is None:
            raise Unavailable("this node is not a manager")
        if self._catalog is None or self._catalog.manager is not manager:
            self._catalog = ImageCatalog(manager, self._nodes)
        return self._catalog

    def new_leader(self) -> ImageLeader:
        """Build the leader's part of the store. Raises Unavailable on a worker."""
        return ImageLeader(self.catalog(), self.mirror)

    # --- registries -----------------------------------------------------------------------------

    async def mirror(self, download: Download, architectures: Collection[str]) -> None:
        """Copy an image from its registry into the store. Raises SwarmletError."""
        reference = download.reference
        if url := settings(self.catalog().view).cache.get(reference.registry):
            try:  # first without a login, so that a public image is open to every stack
                return await self._cache(RegistryAddress(url), reference, architectures)
            except SwarmletError:
                if not download.login:
                    raise
            endpoints = [RegistryAddress(url)]
        else:
            endpoints = await find_endpoints(reference.registry, await self.engine.info())

        async def copy_from(endpoint: RegistryAddress) -> StoredImage:
            remote = RemoteRepository(endpoint, reference, download.login, self._manifests)
            return await self._download(remote, reference, architectures)

        image = await first_answer(endpoints, copy_from)
        open_to = (download.stack,) if download.login else ()
        return await self._commit(replace(image, open_to=open_to))

    async def platform_of(self, reference: ImageReference, login: str) -> ImagePlatform | None:
        """Read a pinned image's platform from its registry. Raises SwarmletError."""

        async def read_from(endpoint: RegistryAddress) -> ImagePlatform | None:
            remote = RemoteRepository(endpoint, reference, login, self._manifests)
            return await remote.platform_of(reference.digest)

        endpoints = await find_endpoints(reference.registry, await self.engine.info())
        return await first_answer(endpoints, read_from)

    async def volumes_in_registry(self, reference: ImageReference, login: str) -> list[str]:
        """Read the ``VOLUME`` paths of an image from its registry. Raises SwarmletError."""

        async def read_from(endpoint: RegistryAddress) -> list[str]:
            remote = RemoteRepository(endpoint, reference, login, self._manifests)
            digest = reference.digest or await remote.digest_of_tag(reference.tag)
            if not DIGEST.fullmatch(digest):
                raise ConnectionLost(f"{remote.url} names no digest for {reference.name}")
            return await _declared_volumes(digest, remote.read, lambda _: True)

        endpoints = await find_endpoints(reference.registry, await self.engine.info())
        return await first_answer(endpoints, read_from)

    async def volumes_in_store(self, image: StoredImage) -> list[str]:
        """Read the ``VOLUME`` paths of a stored image. Raises SwarmletError."""

        async def read(digest: str, _kind: str) -> bytes:
            return await _in_thread(partial(self.store.read, digest))

        return await _declared_volumes(image.digest, read, image.blobs.__contains__)

    async def _cache(
        self, endpoint: RegistryAddress, reference: ImageReference, architectures: Collection[str]
    ) -> None:
        """Copy a public image, with its tag if the registry confirms that."""
        remote = RemoteRepository(endpoint, reference, "")
        image = await self._download(remote, reference, architectures)
        if reference.tag and await remote.digest_of_tag(reference.tag) == reference.digest:
            image = replace(image, tags=(reference.tag,))
        await self._commit(image)

    async def _download(
        self, remote: RemoteRepository, reference: ImageReference, architectures: Collection[str]
    ) -> StoredImage:
        upstream = UpstreamImage(self.store, remote, reference, self._on_loop)
        return await _in_thread(partial(upstream.download, architectures))

    async def _commit(self, image: StoredImage) -> None:
        await _in_thread(partial(self.store.hold, image, messages.CommitImage(image)))


async def _declared_volumes(
    digest: str, read: Callable[[str, str], Awaitable[bytes]], is_present: Callable[[str], bool]
) -> list[str]:
    """Read the ``VOLUME`` paths of an image.

    For an index, its first Linux image is read, since all are built from one Dockerfile.
    """
    manifest = manifests.parse_manifest(await read(digest, "manifests"))
    for child in manifest.manifests or ():
        if child.platform and child.platform.os == "linux" and is_present(child.digest):
            manifest = manifests.parse_manifest(await read(child.digest, "manifests"))
            break
    if manifest.config is None:
        raise manifests.ManifestInvalid("the index has no image for Linux")
    return manifests.parse_volumes(await read(manifest.config.digest, "blobs"))


async def _call(function: ImageCallback, action: str, image: str) -> None:
    function(action, image)


async def _supervise(work: Callable[[], Awaitable[None]]) -> None:
    try:
        await work()
    except Exception:
        log.exception("image-store-failed")  # a bug here must not stop the node's tasks


async def _in_thread(work: Callable[[], T]) -> T:
    """Run disk work in a thread, outside the default limiter that Raft needs. Raises DiskFailed."""
    try:
        limiter = trio.CapacityLimiter(1)
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=limiter)
    except OSError as exc:
        raise DiskFailed(f"the image store failed: {exc}") from exc


def _listen() -> socket.socket:
    for port in (*STORE_PORTS, 0):
        try:
            return socket.create_server((STORE_HOST, port))
        except OSError as exc:
            log.warning("image-port-unavailable", port=port, reason=exc.strerror)
    raise Unavailable(f"the image store cannot listen on {STORE_HOST}")


def _load_password(path: Path) -> str:
    """Load the password of local clients. A missing or damaged file gets a new password."""
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=_StoreFile)
    except (OSError, ValueError):
        stored = _StoreFile(FORMAT, secrets.token_hex(32))
        durable.save_private_file(path, msgspec.json.encode(stored))
    if stored.format > FORMAT:
        raise FailedPrecondition(
            f"{path} has format {stored.format}, this version reads up to {FORMAT}",
            advice="upgrade swarmlet on this node",
        )
    return stored.password
