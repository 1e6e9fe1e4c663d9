"""Turns the cluster's backups on: creates the repositories, and checks that nodes can use them."""

import hmac
import secrets
from base64 import b32encode
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.control.cluster_backups import contents, succession, timing
from swarmlet.control.volumes import checks
from swarmlet.control.volumes.settings import how_to_read
from swarmlet.errors import FailedPrecondition, InvalidInput, SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.cluster_backups.looking import Sighting, look_for_repository
from swarmlet.features.cluster_backups.repository import ClusterRepository, WrongBackupPassword
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.restic import Repository, WrongPassword
from swarmlet.model import capabilities
from swarmlet.model.cluster_backups.layout import enclosing_place
from swarmlet.model.cluster_backups.settings import (
    DEFAULT_KEEP,
    DEFAULT_SCHEDULE,
    PASSWORD,
    UNSET_KEEP,
    ClusterBackups,
    FullBackup,
    with_password,
)
from swarmlet.model.objects import Node, NodeState
from swarmlet.model.specs import Role
from swarmlet.model.volumes import backup_secrets, places
from swarmlet.model.volumes.backup_secrets import exact
from swarmlet.model.volumes.records import BackupSpec, repository_key
from swarmlet.model.volumes.requests import ListBackups
from swarmlet.rpc.nodes import NodeMethod, for_each_node
from swarmlet.runtime import clock
from swarmlet.runtime.clock import format_time
from swarmlet.security import backups
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.commands import NoteBackupPassword, SetClusterBackups
from swarmlet.state.store import StoreView

#: Timeout in seconds for a node's look at the place. Its restic is ended before that.
_PROBE_TIMEOUT: Final = 120.0

_EMPTY_ARCHIVE: Final = bytes(10_240)


class EnableBackups(msgspec.Struct, frozen=True, kw_only=True):
    """An admin's request to turn backups on.

    An empty field keeps the present setting, or gets the default.
    """

    place: str
    secret: bytes = b""
    #: With the password that release 0.5 took from the same file, if that is another one.
    earlier_secret: bytes = b""
    #: Why the secret may open a place, but not create one.
    doubt: str = ""
    schedule: str = ""
    keep: str = ""
    #: The client can say that it has shown the password. Those before 0.6 never would.
    confirms: bool = False


class BackupsEnabled(msgspec.Struct, frozen=True, kw_only=True):
    #: The password of the place, unless the admin has named it.
    password: str = ""
    #: The repositories or their keys are new, so nothing has shown yet that backups succeed.
    is_new: bool = True
    #: The S3 server has a private CA, also if an earlier request has named that.
    has_ca: bool = False
    warnings: tuple[str, ...] = ()
    #: The request for the first backups, if the leader has made one.
    first: FullBackup | None = None
    #: The password counts as unseen until the client confirms it.
    awaits_receipt: bool = False


ENABLE: Final = NodeMethod[EnableBackups, BackupsEnabled](
    "enable-backups", EnableBackups, BackupsEnabled
)


class BackupPlace(NodePart):
    """Sets up and opens the repositories of the cluster's backups, on a manager."""

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        self._root = context.directory / "backups"
        # On the leader alone, and one at a time: two ``restic init`` would ruin a repository.
        self._enabling = trio.Lock()
        self._work_numbers: Iterator[int] | None = None
        context.nodes.handle(ENABLE, self._answer)

    def repository(self, place: str, secret: bytes) -> ClusterRepository:
        return ClusterRepository(place, secret, self._root / "cache")

    @asynccontextmanager
    async def work_folder(self) -> AsyncGenerator[Path]:
        """An empty folder, in which the leader puts a backup together or keeps a check's cache."""
        if self._work_numbers is None:
            self._work_numbers = count()
            await files.remove(self._root / "work")  # a crash may have left it
        folder = self._root / "work" / str(next(self._work_numbers))
        await trio.Path(folder).mkdir(mode=0o700, parents=True)
        try:
            yield folder
        finally:
            with trio.CancelScope(shield=True):
                await files.remove(folder)

    async def enable(self, request: EnableBackups) -> BackupsEnabled:
        """Let the leader turn the backups on. Raises its refusal, or Unavailable."""
        return await self._context.call_leader(ENABLE, request)

    async def _answer(self, request: EnableBackups, _caller: str) -> BackupsEnabled:
        async with self._enabling:
            manager, _ = self._context.leading()
            replica = manager.replica
            old = replica.view.cluster_backups
            new = await self._checked_settings(request)
            new = await self._open_repositories(_with_keep(new, old, request.keep), old)
            warnings = [*self._place_warnings(new, old), *await self._check_nodes(new)]
            terms = {"schedule": new.schedule, "keep": new.keep, "is_keep_set": new.is_keep_set}
            is_new = old is None or new != replace(old, **terms)
            # In one entry, so that the first backups do not depend on the admin's command.
            first = timing.full_backup(replica.view) if is_new else None
            password = "" if backup_secrets.password_in(exact(request.secret)) else new.password
            awaits_receipt = request.confirms and _is_unseen(replica.view, password)
            notes = [NoteBackupPassword(place=new.place, is_unseen=True)] if awaits_receipt else []
            await manager.proposer.propose(
                SetClusterBackups(settings=new), *notes, *timing.commands_for(first)
            )
        has_ca = backup_secrets.CA_KEY in backup_secrets.parse_backup_secret(new.secret, new.place)
        return BackupsEnabled(
            password=password,
            is_new=is_new,
            has_ca=has_ca,
            warnings=tuple(warnings),
            first=first,
            awaits_receipt=awaits_receipt,
        )

    def _view(self) -> StoreView:
        return self._context.leading()[0].replica.view

    async def _checked_settings(self, request: EnableBackups) -> ClusterBackups:
        """Return the requested settings after checking them.

        A place or a password that looks like a mistake is accepted only if the place already has
        backups.
        """
        new = _requested_settings(self._view(), request)
        cache = self._root / "cache"
        flaw = places.flaw_of(new.place)
        if flaw or request.doubt or request.earlier_secret or enclosing_place(new.place):
            found = await look_for_repository(new.cluster_repository, new.secret, cache)
            if found is Sighting.OTHER_PASSWORD and request.earlier_secret:
                earlier = replace(request, secret=request.earlier_secret)
                return _requested_settings(self._view(), earlier)
            if found is Sighting.NOTHING:
                await _require_no_mistake(new, request.doubt, cache)
        return new

    async def _open_repositories(
        self, new: ClusterBackups, old: ClusterBackups | None
    ) -> ClusterBackups:
        """Open or create both repositories, and add the nodes' password to the one for volumes."""
        states = self.repository(new.place, new.secret)
        volumes = Repository(new.volumes_repository, new.secret, self._root / "cache")
        volumes.lost_hosts = checks.lost_hosts(self._view(), clock.wall_clock())
        cluster_id = await _open_as_admin(states, new.cluster_repository)
        if old is None or old.cluster_repository_id != cluster_id:
            await self._require_no_other_cluster(states, new.place)
        generation = self._context.leading()[1].generation
        succession.require_own_place(self._view(), generation, await states.states())
        try:
            volumes_id = await _open_as_admin(volumes, new.volumes_repository)
        except WrongBackupPassword:
            if old is None or not await self._replace_lost_admin_key(new, old):
                raise
            volumes_id = await _open_as_admin(volumes, new.volumes_repository)

        # Always the same for a repository: restic tries only 20 keys, so they must not pile up.
        password = await files.in_own_thread(
            lambda: backups.derived_password(new.password, volumes_id)
        )
        secret = with_password(new.secret, new.place, password)
        as_node = Repository(new.volumes_repository, secret, self._root / "cache")
        try:
            await as_node.open(create=False)
        except WrongPassword:
            await volumes.add_password(password)
        return replace(
            new,
            volumes_secret=secret,
            cluster_repository_id=cluster_id,
            volumes_repository_id=volumes_id,
        )

    async def _replace_lost_admin_key(self, new: ClusterBackups, old: ClusterBackups) -> bool:
        """Add the admin's password to the volumes' repository again, using that of the nodes.

        Returns whether that has worked.
        """
        if new.password != old.password:
            return False  # a mistyped password must not get a key
        secret = old.reached_at(new.place, new.secret).volumes_secret
        as_node = Repository(new.volumes_repository, secret, self._root / "cache")
        as_node.lost_hosts = checks.lost_hosts(self._view(), clock.wall_clock())
        try:
            await as_node.add_password(new.password)
        except WrongPassword:
            return False
        return True

    async def require_admin_key(self, settings: ClusterBackups) -> None:
        """Raise WrongPassword if the admin's password does not open the volumes' repository.

        Nodes have a key of their own, so their checks do not miss this one.
        """
        secret = exact(settings.secret)
        volumes = Repository(settings.volumes_repository, secret, self._root / "cache")
        try:
            await volumes.open_known(settings.volumes_repository_id)
        except WrongPassword:
            raise
        except FailedPrecondition:
            return  # the check of that repository reports all other failures

    async def _require_no_other_cluster(self, repository: ClusterRepository, place: str) -> None:
        """Refuse a backup location whose latest backup is of another cluster.

        After a loss, the backups of a new, empty cluster would hide those with the real data.
        """
        states = await repository.states()
        cluster = self._view().cluster
        if states and cluster and succession.latest(states).cluster_id != cluster.id:
            raise FailedPrecondition(
                f"{place} has the backups of another cluster; the latest is of "
                f"{format_time(states[-1].taken_at)}",
                advice=f"to bring that cluster back: swarmlet setup --restore {place} USER@HOST; "
                "to back up this one, name another folder or bucket",
            )

    def _place_warnings(self, new: ClusterBackups, old: ClusterBackups | None) -> list[str]:
        warnings = []
        if new.place.startswith("/") and _is_on_one_disk(new.place, self._context.directory):
            warnings.append(
                f"{new.place} is on the disk that has the cluster's state, and would be lost with "
                "it; use an s3: address, or storage that all nodes mount"
            )
        if old is None:
            return warnings
        is_same = old.volumes_repository_id == new.volumes_repository_id
        if old.place == new.place and not is_same:
            warnings.append(
                f"the repository that the cluster has used so far is no longer in {new.place}; "
                "the backups go on in the one that is there now"
            )
        elif not is_same:
            warnings.append(
                f"the earlier backups stay in {old.place}, so keep their password; to restore a "
                f"volume from them, {how_to_read(old.volumes_repository)}"
            )
        return warnings

    async def _check_nodes(self, settings: ClusterBackups) -> list[str]:
        """Let each node open the volumes' repository. Returns warnings about nodes without data."""
        client = VolumeClient(self._context.nodes)
        spec = BackupSpec(repository=settings.volumes_repository)
        errors: dict[str, str] = {}

        async def check(node: Node) -> None:
            errors[node.id] = "it does not answer"
            try:
                with trio.move_on_after(_PROBE_TIMEOUT):
                    await client.call(node.id, ListBackups("any", spec, settings.volumes_secret))
                    if probe and not await _sees(client, node, probe):
                        raise FailedPrecondition("it has a copy of that folder, not the same one")
                    del errors[node.id]
            except SwarmletError as exc:
                errors[node.id] = exc.message

        nodes = sorted(self._view().nodes(), key=lambda node: node.hostname)
        ready = [node for node in nodes if node.status.state is NodeState.READY]
        async with _probe_in(settings.place) as probe:
            await for_each_node(ready, check)
        holders = {group.primary for group in contents.volumes_with_data(self._view())}
        warnings = [
            f"node {n.hostname} is down, and was not checked" for n in nodes if n not in ready
        ]
        for node in (node for node in ready if node.id in errors):
            message = f"node {node.hostname} cannot use {settings.place}: {errors[node.id]}"
            # Any manager may lead, and then saves the state.
            if node.role is Role.MANAGER or node.id in holders:
                is_folder = settings.place.startswith("/")
                need = "mount that storage on" if is_folder else "make it reachable from"
                raise FailedPrecondition(message, advice=f"{need} every node, then try again")
            warnings.append(f"{message}; a volume on that node would get no backups")
        return warnings


@asynccontextmanager
async def _probe_in(place: str) -> AsyncGenerator[str]:
    """Create a temporary file in a backup folder, and yield its path; "" for a bucket.

    A node that sees the file has the same folder, and not only a copy of it.
    """
    if not place.startswith("/"):
        yield ""
        return
    # An empty tar archive, because nodes of every release can be asked to list one.
    path = trio.Path(place, f"probe-{secrets.token_hex(8)}.tar")
    try:
        await path.write_bytes(_EMPTY_ARCHIVE)
    except OSError as exc:
        raise FailedPrecondition(f"cannot write to {place}: {exc.strerror}") from exc
    try:
        yield str(path)
    finally:
        with trio.CancelScope(shield=True), suppress(OSError):
            await path.unlink()


async def _sees(client: VolumeClient, node: Node, probe: str) -> bool:
    try:
        await client.call(node.id, ListBackups("any", BackupSpec(repository=probe), b""))
    except FailedPrecondition:
        return False
    return True


def _is_unseen(view: StoreView, password: str) -> bool:
    """Whether a generated password has yet to be shown to a user.

    If the answer that carries it got lost, only the cluster would know it.
    """
    if not password or not view.supports(capabilities.PASSWORD_RECEIPTS):
        return False
    old = view.cluster_backups
    return old is None or old.password != password or progress_of(view).is_password_unseen


def _requested_settings(view: StoreView, request: EnableBackups) -> ClusterBackups:
    """The settings that an admin asks for, still without the repositories' IDs."""
    assert view.cluster is not None
    old = view.cluster_backups
    if old and repository_key(old.place) == repository_key(request.place):
        known = backup_secrets.parse_backup_secret(exact(old.secret), old.place)
    else:
        known = {PASSWORD: _generated_password(view.cluster.root_ca.key, request.place)}
    try:
        values = backup_secrets.parse_backup_secret(
            exact(request.secret), request.place, defaults=known
        )
    except ValueError as exc:
        raise InvalidInput(
            str(exc), advice="name a file with these lines: --env-file FILE"
        ) from None
    if old is None or old.password != values[PASSWORD]:
        _require_suitable(view, values[PASSWORD])
    return ClusterBackups(
        place=request.place,
        schedule=request.schedule or (old.schedule if old else DEFAULT_SCHEDULE),
        keep=request.keep or (old.keep if old else DEFAULT_KEEP),
        secret=backup_secrets.format_backup_secret(values),
    )


def _with_keep(new: ClusterBackups, old: ClusterBackups | None, keep: str) -> ClusterBackups:
    if keep == UNSET_KEEP:
        return replace(new, keep=DEFAULT_KEEP, is_keep_set=False)
    return replace(new, is_keep_set=bool(keep or (old and old.is_keep_set)))


async def _require_no_mistake(new: ClusterBackups, doubt: str, cache: Path) -> None:
    """Refuse to create repositories if the location or the password looks mistyped."""
    if flaw := places.flaw_of(new.place):
        raise InvalidInput(f"invalid place for backups: {flaw}")
    if doubt:
        raise InvalidInput(doubt)
    meant = enclosing_place(new.place)
    # The name alone proves nothing: /mnt/backups/cluster is a good place.
    if meant and await look_for_repository(new.place, new.secret, cache) is not Sighting.NOTHING:
        raise InvalidInput(
            f"{new.place} is a repository, and the new backups would lie inside it",
            advice=f"for the backups that it belongs to, name {meant}; else name an empty place",
        )


def _require_suitable(view: StoreView, password: str) -> None:
    advice = f"choose another, or leave out the line {PASSWORD}, and one is generated"
    # A shell would drop them, and nobody would type them for plain restic on the worst day.
    if not backup_secrets.is_plain_password(password):
        raise InvalidInput(
            "the password has quotes or spaces around it, or a character that cannot be typed",
            advice=advice,
        )
    if name := contents.secret_with_password(view, password):
        raise InvalidInput(
            f"secret {name} has this password too, so nodes and deployers could read all secrets "
            "from the backups",
            advice=advice,
        )


def _generated_password(ca_key: str, place: str) -> str:
    """A password that only managers can compute.

    It is the same at each try. With a random one, a try that fails after ``restic init`` would
    leave a repository that nobody can open.
    """
    key = hmac.digest(ca_key.encode(), f"backups in {place}".encode(), "sha256")
    return b32encode(key[:20]).decode().lower()


async def _open_as_admin(repository: Repository, location: str) -> str:
    """Open or create a repository, and return its ID."""
    try:
        return await repository.open(create=True)
    except WrongPassword as exc:
        raise WrongBackupPassword(
            f"{location} exists, and has another password",
            advice=f"put its {PASSWORD} into the file of --env-file, or name another place; "
            "swarmlet setup --restore brings a lost cluster back",
        ) from exc
    except FailedPrecondition as exc:
        raise FailedPrecondition(f"cannot use {location}: {exc.message}") from exc


def _is_on_one_disk(place: str, folder: Path) -> bool:
    try:
        return Path(place).stat().st_dev == folder.stat().st_dev
    except OSError:
        return False
