"""Looks after the databases on this node, and saves their instructions in ``databases.json``."""

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition, NotFound, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes.messages import GUARD_DATABASE, SHIP_LOG, GuardDatabase
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres.examiner import examine_once
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.guard import DatabaseGuard
from swarmlet.features.volumes.node.postgres.server import (
    PostgresServer,
    find_container,
    find_server,
    may_write,
)
from swarmlet.features.volumes.node.postgres.shipper import LogShipper
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes.databases import (
    DatabaseFinding,
    DatabaseOrder,
    DatabaseReport,
    volume_of,
)
from swarmlet.model.volumes.postgres_examination import UnfitPeriod
from swarmlet.model.volumes.postgres_settings import has_kept_log, with_settings
from swarmlet.runtime import durable, log
from swarmlet.runtime.wakeup import Wakeup

FILE: Final = "databases.json"

#: Seconds for which an answer to the leader waits for news.
ANSWER_WITHIN: Final = 3.0

#: Seconds for saving the last commits of a database whose service is gone; of those, for its stop.
_REST_TIME: Final = 120.0
_STOP_TIME: Final = 15.0
_STOP_POLL: Final = 0.5

_SUPERSEDED: Final = "a later order has taken over"


class _OrdersFile(msgspec.Struct):
    format: int = 1
    orders: list[DatabaseOrder] = []
    #: By the path of a data folder.
    unfit_periods: dict[str, list[UnfitPeriod]] = {}


class _Guarded:
    """The two workers for one database: one streams its log to copies, the other saves it."""

    def __init__(self, guard: DatabaseGuard, shipper: LogShipper) -> None:
        self.guard = guard
        self.shipper = shipper
        self._guard_scope = trio.CancelScope()
        self._shipper_scope = trio.CancelScope()
        self._guarding = trio.Lock()
        self._saves_rest = False
        self.has_ended = trio.Event()

    async def run(self) -> None:
        with self._shipper_scope:
            async with files.in_background(self.shipper.run):
                with self._guard_scope:
                    async with self._guarding, files.in_background(self._ship_at_each_stop):
                        await self.guard.run()
                if self._saves_rest:
                    await self._save_rest()
        self.has_ended.set()

    async def _ship_at_each_stop(self) -> None:
        """Save the last commits at once: an upgrade in place is about to delete their log."""
        while True:
            await self.guard.server_stops.wait()
            self.shipper.wake()

    async def stop(self, *, saves_rest: bool = False) -> None:
        """Stop guarding the database, and return once nothing changes its settings any more.

        With ``saves_rest``, its last commits are then saved in the background. Else those of the
        minute before ``down`` would be in no backup for good.
        """
        self._saves_rest = saves_rest and self.guard.order.log_place is not None
        self._guard_scope.cancel()
        if not self._saves_rest:
            self._shipper_scope.cancel()
        async with self._guarding:
            pass

    @property
    def is_saving_rest(self) -> bool:
        return self._saves_rest and not self.has_ended.is_set()

    async def _save_rest(self) -> None:
        with trio.move_on_after(_REST_TIME), suppress(SwarmletError, OSError):
            folder = await self.guard.folder()
            with trio.move_on_after(_STOP_TIME):  # it runs on if only its label was removed
                while await trio.to_thread.run_sync(folder.has_server):  # noqa: ASYNC110
                    await trio.sleep(_STOP_POLL)
            await self.shipper.ship_now()

    def report(self) -> DatabaseReport | None:
        report = self.guard.report()
        if report is None or self.guard.order.log_place is None:
            return report
        return replace(
            report,
            log_error=self.shipper.error,
            unreached_backup=self.shipper.unreached_backup,
            has_gone_back=self.shipper.has_gone_back,
            saved_until=self.shipper.saved_until,
        )


class DatabaseGuards:
    """Replicates and saves the write-ahead log of each database that runs on this node.

    Methods raise SwarmletError or OSError.
    """

    def __init__(self, context: FeatureContext, storage: VolumeStorage) -> None:
        self._engine = context.engine
        self._nodes = context.nodes
        self._ledger = context.agent.volume_ledger
        self._directory = context.directory
        self._storage = storage
        self._guarded: dict[str, _Guarded] = {}
        #: Dismissed databases, for as long as their last commits are being saved.
        self._leaving = WeakValueDictionary[str, _Guarded]()
        self._to_start, self._starts = trio.open_memory_channel[_Guarded](math.inf)
        self._lock = trio.Lock()
        self._is_loaded = False
        self._has_left = False
        self._changes = Wakeup()
        context.nodes.handle(GUARD_DATABASE, self._answer)
        context.nodes.handle(SHIP_LOG, self._ship_now)

    @property
    def _path(self) -> Path:
        return self._directory / FILE

    async def run(self) -> None:
        """Resume the instructions that were saved before a restart, and carry out new ones."""
        async with trio.open_nursery() as nursery:
            if self._ledger.attempts:  # each order leaves a fencing token
                async with self._lock:
                    await self._load()
            async for guarded in self._starts:
                nursery.start_soon(guarded.run)

    async def _load(self) -> None:
        if self._is_loaded:
            return
        self._is_loaded = True
        try:
            stored = msgspec.json.decode(await trio.Path(self._path).read_bytes(), type=_OrdersFile)
        except FileNotFoundError:
            return
        except (OSError, msgspec.DecodeError) as exc:  # the leader repeats its orders
            log.warning("database-orders-not-read", path=str(self._path), reason=str(exc))
            return
        for order in stored.orders:
            # An older order would release the receivers of a later one that was not saved.
            if not self._is_superseded(order):
                self._start(order, stored.unfit_periods.get(order.path, ()))

    async def _save(self) -> None:
        guards = [guarded.guard for guarded in self._guarded.values()]
        stored = _OrdersFile(
            orders=[_as_stored(guard.order) for guard in guards],
            unfit_periods={guard.order.path: guard.unfit_periods for guard in guards},
        )
        data = msgspec.json.encode(stored)
        await trio.to_thread.run_sync(durable.replace_file, self._path, data)

    async def _save_in_turn(self) -> None:
        async with self._lock:
            await self._save_or_warn()

    def _start(self, order: DatabaseOrder, unfit_periods: Sequence[UnfitPeriod] = ()) -> _Guarded:
        notify = self._changes.notify
        guard = DatabaseGuard(
            self._engine, self._nodes, self._storage, order, notify, self._save_in_turn
        )
        guard.unfit_periods = list(unfit_periods)
        guarded = _Guarded(
            guard, LogShipper(self._storage, guard.folder, lambda: guard.order, notify)
        )
        self._guarded[volume_of(order.path)] = guarded
        self._to_start.send_nowait(guarded)
        return guarded

    def _is_superseded(self, order: DatabaseOrder) -> bool:
        return self._ledger.attempts.get(_fence(volume_of(order.path)), 0) > order.attempt

    # --- orders ---------------------------------------------------------------------------------

    async def _answer(self, request: GuardDatabase, _caller: str) -> DatabaseReport:
        """Apply the leader's instructions, and reply as soon as the database's report changes."""
        order = request.order
        if not order.path:
            container = await find_container(self._engine, order.service_id, order.names)
            return DatabaseReport(finding=container and container.finding(order.mounts))
        if order.is_over and (leaving := self._leaving.get(volume_of(order.path))):
            with trio.move_on_after(
                ANSWER_WITHIN
            ):  # else its server would reload at each repetition
                await leaving.has_ended.wait()
        try:
            with trio.CancelScope(shield=True):  # the leader hangs up when it has a newer order
                guarded = await self._follow(order)
            if order.is_over:
                return DatabaseReport(finding=await self._confirm_release(order))
        except OSError as exc:
            raise FailedPrecondition(f"the database's settings cannot be changed: {exc}") from exc
        assert guarded is not None
        with trio.move_on_after(ANSWER_WITHIN):
            while guarded.report() in (None, request.known):
                await self._changes.wait()
        if report := guarded.report():
            return report
        raise FailedPrecondition("the database's folder cannot be read")

    async def _follow(self, order: DatabaseOrder) -> _Guarded | None:
        volume = volume_of(order.path)
        async with self._lock:
            await self._load()
            # A former leader's order lacks later terms, and would release their receivers.
            if self._is_superseded(order) or self._has_left:
                raise FailedPrecondition(_SUPERSEDED)
            guarded = self._guarded.get(volume)
            if guarded and (guarded.guard.order.path != order.path or order.is_over):
                await self._dismiss(volume, saves_rest=order.is_over)
                guarded = None
            is_new = guarded is None or _content(guarded.guard.order) != _content(order)
            if is_new:
                await self._raise_fence(volume, order.attempt)
            if order.is_over:
                await self._release(order)
                if self._is_saving_rest(volume):  # the leader's next order takes the last line out
                    raise FailedPrecondition("the database's last commits are still being saved")
                return None
            if guarded is None:
                guarded = self._start(order)
                await self._save_or_warn()
                return guarded
            earlier = guarded.guard.order
            guarded.guard.follow(order)
            if _log_of(earlier) != _log_of(order):
                guarded.shipper.wake()
            if is_new:
                await self._save_or_warn()
            return guarded

    async def _save_or_warn(self) -> None:
        """Save the leader's instructions to disk, and only log a failure.

        A full disk must not keep the commits waiting for a receiver that is lost.
        """
        try:
            await self._save()
        except OSError as exc:
            log.warning("database-orders-not-saved", path=str(self._path), reason=str(exc))
            with suppress(OSError):  # else the next daemon would follow an older order
                await trio.Path(self._path).unlink()

    async def _raise_fence(self, volume: str, attempt: int) -> None:
        attempts = self._ledger.attempts
        attempts[_fence(volume)] = max(attempts.get(_fence(volume), 0), attempt)
        await self._ledger.save()

    async def _ship_now(self, volume: str, _caller: str) -> None:
        if guarded := self._guarded.get(volume):
            await guarded.shipper.ship_now()

    # --- the end --------------------------------------------------------------------------------

    async def save_rest(self, names: Collection[str], attempt: int) -> None:
        """Dismiss the databases in these volumes, and wait until their last commits are saved."""
        async with self._lock:
            await self._load()
            for volume in sorted(self._guarded.keys() & set(names)):
                await self._raise_fence(volume, attempt + 1)
                await self._dismiss(volume, saves_rest=True)
            leaving = list(filter(None, map(self._leaving.get, names)))
        # Without the lock: the commits of other databases may be waiting for an order.
        for guarded in leaving:
            await guarded.has_ended.wait()
            async with self._lock:
                await self._leave_folder(guarded)

    async def dismiss(self, names: Collection[str], attempt: int) -> None:
        """Remove swarmlet's settings from the stopped databases in these volumes.

        Earlier orders for them are refused from now on.
        """
        async with self._lock:
            await self._load()
            for leaving in filter(None, map(self._leaving.get, names)):
                await leaving.stop()  # it would save the log of other data as its own
                await self._leave_folder(leaving)
            for volume in sorted(self._guarded.keys() & set(names)):
                await self._raise_fence(volume, attempt + 1)
                # Else the settings would have to stay, and nothing would take them out later.
                await self._storage.require_no_writer([volume])
                await self._dismiss(volume)

    async def dismiss_all(self) -> None:
        """Remove swarmlet's settings from all databases, because this node has left the cluster.

        No further order is accepted.
        """
        self._has_left = True
        async with self._lock:
            await self._load()
            for volume in list(self._guarded):
                await self._dismiss(volume)

    async def _dismiss(self, volume: str, *, saves_rest: bool = False) -> None:
        guarded = self._leaving[volume] = self._guarded.pop(volume)
        await guarded.stop(saves_rest=saves_rest)
        await self._leave_folder(guarded)
        await self._save_or_warn()

    def _is_saving_rest(self, volume: str) -> bool:
        leaving = self._leaving.get(volume)
        return leaving is not None and leaving.is_saving_rest

    async def _leave_folder(self, guarded: _Guarded) -> None:
        order = guarded.guard.order
        if volume_of(order.path) in self._guarded:
            return  # the settings are a later order's, and its copies count on them
        try:
            await self._take_settings_out(order, await guarded.guard.folder())
        except (SwarmletError, OSError) as exc:  # it must not keep the data from being set aside
            if not isinstance(exc, NotFound):
                log.warning("database-settings-left", volume=volume_of(order.path), reason=str(exc))

    async def _take_settings_out(self, order: DatabaseOrder, folder: DataFolder) -> None:
        text = await trio.to_thread.run_sync(folder.read_settings)
        # Else a server that stops would delete the log that has yet to be saved.
        keeps_log = self._is_saving_rest(volume_of(order.path)) and has_kept_log(text)
        wanted = with_settings(text, (), keeps_log=keeps_log)
        if wanted == text:
            return
        if not await may_write(self._engine, self._storage, order.service_id, folder):
            raise FailedPrecondition("a container uses the volume, but runs no database there")
        await files.in_own_thread(partial(folder.change_settings, text, wanted))

    async def _release(self, order: DatabaseOrder) -> None:
        """Remove swarmlet's settings from a database that may go on running."""
        if top := await self._storage.find(volume_of(order.path)):
            await self._take_settings_out(order, DataFolder(top, order.path))
        if server := await self._released_server(order):
            await server.reload()

    async def _released_server(self, order: DatabaseOrder) -> PostgresServer | None:
        volume = volume_of(order.path)
        top = await self._storage.find(volume)
        container = top and await find_container(self._engine, order.service_id, [volume])
        if not (top and container and container.data_folder):
            return None
        server = await find_server(self._engine, container, DataFolder(top, order.path))
        if server is None:  # it may have read the settings, and its commits would wait for ever
            raise FailedPrecondition("the database is starting or stopping")
        return server

    async def _confirm_release(self, order: DatabaseOrder) -> DatabaseFinding | None:
        """The finding that a database still waits for receivers, which are gone; else None."""
        server = await self._released_server(order)
        # One that refuses swarmlet would else stay on record for good.
        with suppress(SwarmletError):
            examination = server and await examine_once(server)
            if examination and examination.awaited_terms:
                return DatabaseFinding(order.path, hang=examination.reason_to_wait)
        return None


def _fence(volume: str) -> str:
    return f"{volume}/database"


def _as_stored(order: DatabaseOrder) -> DatabaseOrder:
    """The leader's instructions as saved on disk: without the backup location and secret."""
    return replace(order, log_place=None)


def _content(order: DatabaseOrder) -> DatabaseOrder:
    return replace(_as_stored(order), attempt=0)


def _log_of(order: DatabaseOrder) -> tuple[str, ...]:
    place = order.log_place
    return (order.series, place.repository, place.backup_id) if place else ()
