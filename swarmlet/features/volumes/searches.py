"""The leader's searches for the data of volumes, on the nodes and in repositories.

Advice is made from the cluster's state. These searches keep that true for volumes that are lost,
and find the backups of an earlier volume when a new one has taken its name.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

import trio

from swarmlet.control.volumes import checks, grouping, operations, settings, sources
from swarmlet.control.volumes.node_requests import secret_of
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.client import VolumeClient, VolumeSurvey
from swarmlet.model import capabilities
from swarmlet.model.volumes import earlier_volume
from swarmlet.model.volumes.records import BackupSpec, SourceKind, VolumeGroup
from swarmlet.model.volumes.requests import ListBackups, ListedBackup
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import ChangeSet, StoreView
from swarmlet.state.volumes import is_unneeded

#: Seconds between two searches on the nodes while data is sought, and after one that has failed.
_NODES_RECHECK: Final = 30.0
_NODES_RETRY: Final = 2.0

#: Seconds between two questions to the repository of a lost volume, and the timeout of one.
_REPOSITORY_RECHECK: Final = 300.0
_REPOSITORY_TIMEOUT: Final = 120.0


class DataSearch:
    """Records where the data of volumes is. It does nothing while none is lost or new."""

    def __init__(
        self,
        view: Callable[[], StoreView],
        client: VolumeClient,
        propose: Callable[[AnyCommand], Awaitable[bool]],
        check_copies: Callable[[str], None],
    ) -> None:
        self._view = view
        self._client = client
        self._propose = propose
        self._check_copies = check_copies
        self._must_ask_nodes = Wakeup()
        #: The IDs of the groups for which the nodes were last asked.
        self._sought: set[str] = set()
        #: The groups whose repository may have to be asked.
        self._pending: set[str] = set()
        self._has_pending = Wakeup()
        #: By group: the inputs of the last question to its repository, and when that was.
        self._asked: dict[str, tuple[object, float]] = {}

    def observe(self, view: StoreView, change: ChangeSet, changed: Iterable[str]) -> None:
        """Note a change of the state, which affects the ``changed`` groups."""
        if not view.volumes or not view.supports(capabilities.DATA_SEARCHES):
            return
        groups = filter(None, map(view.volumes.get, change.volumes))
        if change.nodes or any(
            sources.is_sought(view, g) != (g.id in self._sought) for g in groups
        ):
            self._must_ask_nodes.set()
        if change.of(view.secrets):  # it may be the one that opens a repository
            self._note(group.id for group in view.volumes.ordered())
        self._note(changed)

    def _note(self, idents: Iterable[str]) -> None:
        if self._view().supports(capabilities.VOLUME_LOCATIONS):
            self._pending.update(idents)
        if self._pending:
            self._has_pending.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_nodes)
            while True:
                await self._has_pending.take()
                # One at a time: each restic takes the processor for a second to derive its key.
                while self._pending:
                    await self._ask_repository(self._pending.pop())
                    await trio.lowlevel.checkpoint()

    async def _change(self, ident: str, change: Callable[[VolumeGroup], VolumeGroup]) -> None:
        """Apply a change to a volume group's record, and retry after a concurrent write."""
        while (group := self._view().volumes.get(ident)) and change(group) != group:
            if await self._propose(operations.write(change(group))):
                return

    # --- nodes ----------------------------------------------------------------------------------

    async def _watch_nodes(self) -> None:
        while True:
            await self._must_ask_nodes.take()
            view = self._view()
            groups = [group for group in view.volumes.ordered() if sources.is_sought(view, group)]
            self._sought = {group.id for group in groups}
            if not groups:
                continue
            self._note(self._sought)
            is_needed = not all(is_unneeded(view, group) for group in groups)
            survey = await self._survey(groups)
            for group in groups:
                await self._record(group.id, survey)
            if survey.errors or is_needed:  # a user may remove or bring a volume with docker
                pause = _NODES_RETRY if survey.errors else _NODES_RECHECK
                await self._must_ask_nodes.wait_until(trio.current_time() + pause)
                self._must_ask_nodes.set()

    async def _survey(self, groups: Sequence[VolumeGroup]) -> VolumeSurvey:
        """List the volumes of all nodes, with sizes only if a volume was newly found.

        Measuring them reads every folder.
        """
        survey = await self._client.survey()
        if self._view().supports(capabilities.VOLUME_LOCATIONS):
            for group in groups:
                news = set(sources.with_listings(group, survey.listings).found) - set(group.found)
                if any(source.kind is SourceKind.VOLUME for source in news):
                    return await self._client.survey(sizes=True)
        return survey

    async def _record(self, ident: str, survey: VolumeSurvey) -> None:
        await self._change(ident, lambda g: grouping.with_survey(self._view(), g, survey.listings))
        group = self._view().volumes.get(ident)
        for copy in group.copies if group else ():
            listed = survey.listings.get(copy.node_id)
            if listed is not None and not sources.lists_copy(listed, copy):
                # Not dropped at once: a slow node's list comes from its engine, without copies.
                self._check_copies(ident)

    # --- repositories ---------------------------------------------------------------------------

    async def _ask_repository(self, ident: str) -> None:
        view = self._view()
        group = view.volumes.get(ident)
        if group is None or group.id != ident:
            self._asked.pop(ident, None)
            return
        spec = settings.usual_backup_spec(view, group) if group.primary else None
        if spec is None or is_unneeded(view, group):
            return
        recovery = view.recovery
        if recovery and recovery.has_lost(group.primary) and group.id not in recovery.gaps:
            return  # the recovery reads the list once for all volumes, and needs the processor
        if sources.is_sought(view, group):
            await self._find_latest(group, spec)
        elif settings.is_backed_up_to(view, group, spec.repository):
            await self._find_earlier(group, spec)

    def _is_due(self, ident: str, inputs: object, period: float) -> bool:
        """Whether to search again, because the inputs have changed or ``period`` has passed.

        If so, the search is recorded as made.
        """
        asked, asked_at = self._asked.get(ident, (None, 0.0))
        if asked == inputs and trio.current_time() < asked_at + period:
            return False
        self._asked[ident] = (inputs, trio.current_time())
        return True

    async def _find_latest(self, group: VolumeGroup, spec: BackupSpec) -> None:
        """Record the latest backup of a lost volume, as the node that would restore it finds it."""
        node_id = sources.restoring_node(self._view(), group)
        check = checks.usual_check(self._view(), group)
        inputs = (spec, node_id, group.lost_at, group.outdated, check and check.damage)
        if not node_id or not self._is_due(group.id, inputs, _REPOSITORY_RECHECK):
            return
        backups = await self._list(node_id, group.id, spec)

        def change(group: VolumeGroup) -> VolumeGroup:
            if not sources.is_sought(self._view(), group):
                return group
            return sources.with_backups(group, spec.repository, backups, check, spec.command)

        await self._change(group.id, change)

    async def _find_earlier(self, group: VolumeGroup, spec: BackupSpec) -> None:
        """Search a new volume's repository for backups of an earlier volume with its name.

        Its first backup would notice them too, but may be a day away.
        """
        names = earlier_volume.unchecked(group.new_since, group.backup_record(spec.repository))
        if group.empty or not names or not settings.is_ready(self._view(), group.primary):
            return
        if not self._is_due(group.id, (spec, names), float("inf")):
            return
        backups: set[ListedBackup] = set()
        for name in names:
            backups.update(await self._list(group.primary, name, spec) or ())
        ordered = sorted(backups, key=lambda backup: backup.data_at)

        def change(group: VolumeGroup) -> VolumeGroup:
            last = group.backup_record(spec.repository)
            earlier = earlier_volume.earlier_backup(ordered, group.new_since, last)
            return operations.with_earlier_backup(self._view(), group, spec.repository, earlier)

        await self._change(group.id, change)

    async def _list(
        self, node_id: str, name: str, spec: BackupSpec
    ) -> Sequence[ListedBackup] | None:
        request = ListBackups(name, spec, secret_of(self._view(), spec))
        with trio.move_on_after(_REPOSITORY_TIMEOUT), suppress(SwarmletError):
            return (await self._client.call(node_id, request)).backups
        return None
