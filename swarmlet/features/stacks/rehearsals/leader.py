"""Takes each rehearsal through its phases, and removes its copy.

All progress is in the record, and each step may be repeated. So a new leader simply goes on.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.api.routes.secrets import require_unneeded
from swarmlet.control.stacks.rehearsals import progress, unfinished
from swarmlet.control.stacks.rehearsals.specs import volume_marks
from swarmlet.control.volumes.node_requests import reading_of
from swarmlet.errors import REFUSALS, FailedPrecondition, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes.messages import (
    COPY_VOLUMES,
    REMOVE_COPIES,
    VERIFY_COPY,
    CopyVolumes,
    RemoveCopies,
    VerifyCopy,
)
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.stack_plans import FailureCause, PlanFailure
from swarmlet.model.stack_rehearsals import CopySource, Rehearsal, RehearsalPhase
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import DeleteConfig, DeleteNetwork, DeleteSecret, PutRehearsal
from swarmlet.state.lookup import node_name
from swarmlet.state.store import ChangeSet, StoreView

#: Seconds between two looks at a rehearsal, and between two tries of a step that has failed.
_LOOK: Final = 0.2
_RETRY: Final = 1.0

#: Seconds in which a node must remove its copies. It is asked again after that.
_REMOVAL_TIMEOUT: Final = 120.0

#: So often a leader tries a node whose daemon breaks off a copy. Each try may pause production.
_COPY_TRIES: Final = 5
_COPY_RETRY: Final = 5.0


class RehearsalLeader(LeaderTask):
    """Runs all rehearsals side by side. It is idle without one."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._leader = leader
        self._nodes = node.nodes
        self._wakeup = Wakeup()
        self._busy: set[str] = set()

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if change.of(view.rehearsals):
            self._wakeup.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                for ident in sorted(self._view.rehearsals.keys() - self._busy):
                    if self._open(ident):
                        self._busy.add(ident)
                        nursery.start_soon(self._attend, ident)
                await self._wakeup.take()

    @property
    def _view(self) -> StoreView:
        return self._leader.replica.view

    def _open(self, ident: str) -> Rehearsal | None:
        rehearsal = self._view.rehearsals.get(ident)
        return rehearsal if rehearsal and rehearsal.phase is not RehearsalPhase.REMOVED else None

    async def _attend(self, ident: str) -> None:
        while rehearsal := self._open(ident):
            try:
                after = await self._advance(rehearsal)
                if after == rehearsal:
                    await trio.sleep(self._pause(rehearsal))
                else:
                    await self._leader.proposer.propose(PutRehearsal(rehearsal=after))
            except SwarmletError:  # somebody has ended it meanwhile, or a node does not answer
                await trio.sleep(_RETRY)
        self._busy.remove(ident)

    def _pause(self, rehearsal: Rehearsal) -> float:
        """Seconds until the next look. A kept copy or an absent node can last long."""
        is_kept = rehearsal.keeps and rehearsal.phase is RehearsalPhase.DECIDED
        return _RETRY if is_kept or self._view.down_nodes() & set(rehearsal.nodes) else _LOOK

    async def _advance(self, rehearsal: Rehearsal) -> Rehearsal:
        """Do the next piece of work, and return the record after it. Raises SwarmletError."""
        now = self._leader.now()
        if rehearsal.phase is RehearsalPhase.REMOVING:
            return await self._remove_rest(rehearsal)
        if rehearsal.has_outcome and progress.is_due(self._view, rehearsal, now):
            return await self._remove_services(rehearsal)
        if reason := progress.reason_to_give_way(self._view, rehearsal, now):
            return progress.given_up(self._view, rehearsal, reason, now)
        match rehearsal.phase:
            case RehearsalPhase.COPYING:
                return await self._while_wanted(rehearsal, self._copy)
            case RehearsalPhase.DEPLOYING:
                return await self._deploy(rehearsal)
            case RehearsalPhase.VERIFYING:
                if failure := self._late_failure(rehearsal):
                    return self._failed(rehearsal, failure)
                if unfinished.awaited(self._view, rehearsal):
                    return rehearsal  # a verify-command must see the data after the migration
                return await self._while_wanted(rehearsal, self._verify)
            case _:
                return rehearsal

    async def _while_wanted(
        self, rehearsal: Rehearsal, work: Callable[[Rehearsal], Awaitable[Rehearsal]]
    ) -> Rehearsal:
        """Do long work on nodes, but break it off if the rehearsal is ended or must give way."""
        after = rehearsal

        async def watch() -> None:
            while self._open(rehearsal.id) == rehearsal:
                if progress.reason_to_give_way(self._view, rehearsal, self._leader.now()):
                    break
                if self._late_failure(rehearsal):
                    break
                await trio.sleep(_RETRY)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            try:
                after = await work(rehearsal)
            except SwarmletError:
                await trio.sleep(_RETRY)
            nursery.cancel_scope.cancel()
        return after

    def _late_failure(self, rehearsal: Rehearsal) -> PlanFailure | None:
        if rehearsal.phase is not RehearsalPhase.VERIFYING:
            return None
        return unfinished.failure(self._view, rehearsal, self._leader.now())

    def _failed(self, rehearsal: Rehearsal, failure: PlanFailure) -> Rehearsal:
        return progress.decided(self._view, rehearsal, failure, self._leader.now())

    # --- the trial --------------------------------------------------------------------------------

    async def _copy(self, rehearsal: Rehearsal) -> Rehearsal:
        for source in rehearsal.sources:
            if error := await self._copy_on_node(rehearsal, source):
                node = node_name(self._view, source.node_id)
                message = f"node {node} could not copy {' and '.join(source.names)}: {error}"
                failure = PlanFailure(FailureCause.REFUSED, message, code=FailedPrecondition.code)
                return self._failed(rehearsal, failure)
        took = max(0, self._leader.now() - rehearsal.began_at)
        return replace(rehearsal, phase=RehearsalPhase.DEPLOYING, copying_took=took)

    async def _copy_on_node(self, rehearsal: Rehearsal, source: CopySource) -> str:
        """Have a node copy some volumes. Returns why it could not, or ""."""
        error = ""
        for _ in range(_COPY_TRIES):
            group = self._view.volumes.get(source.names[0])
            if group and group.primary not in {"", source.node_id}:
                return "the data has moved to another node meanwhile"
            max_pause, database = reading_of(self._view, group, source.names)
            request = CopyVolumes(
                stamps=dict.fromkeys(source.names, group.stamp if group else 0),
                max_pause=max_pause,
                database=database,
                prefix=rehearsal.prefix,
                labels=volume_marks(rehearsal),
            )
            try:
                return (await self._nodes.call(source.node_id, COPY_VOLUMES, request)).error
            except SwarmletError as exc:
                error = exc.message
            await trio.sleep(_COPY_RETRY)
        return error

    async def _deploy(self, rehearsal: Rehearsal) -> Rehearsal:
        try:
            while command := progress.beginning(self._view, rehearsal):
                await self._leader.proposer.propose(command)
        except FailedPrecondition as error:
            failure = PlanFailure(FailureCause.REFUSED, error.message, code=error.code)
            return self._failed(rehearsal, failure)
        return progress.after_plans(self._view, rehearsal, self._leader.now())

    async def _verify(self, rehearsal: Rehearsal) -> Rehearsal:
        """Run the next ``verify-command``. If none is left, the rehearsal has passed."""
        if not rehearsal.commands:
            return progress.decided(self._view, rehearsal, None, self._leader.now())
        service = min(rehearsal.commands)
        failure_of = partial(PlanFailure, FailureCause.SERVICE, service=service)
        task = progress.serving_task(self._view, service)
        if task is None:
            return self._failed(rehearsal, failure_of("it has ended before its verify-command"))
        request = VerifyCopy(task.container_id, rehearsal.commands[service])
        reply = await self._nodes.call(task.node_id, VERIFY_COPY, request)
        if reply.error:
            failure = failure_of(f"its verification has failed: {reply.error}")
            return replace(self._failed(rehearsal, failure), output=reply.output)
        original = rehearsal.in_production(service)
        warnings = (f"the verify-command of {original}: {text}" for text in reply.warnings)
        return replace(
            rehearsal,
            commands={name: text for name, text in rehearsal.commands.items() if name != service},
            verified=(*rehearsal.verified, original),
            warnings=(*rehearsal.warnings, *warnings),
        )

    # --- the removal ------------------------------------------------------------------------------

    async def _remove_services(self, rehearsal: Rehearsal) -> Rehearsal:
        proposer = self._leader.proposer
        if (noted := progress.with_nodes_of_tasks(self._view, rehearsal)) != rehearsal:
            return noted
        while commands := progress.removal_of_services(self._view, rehearsal):
            await proposer.propose(*commands)
        # Before the name is free: the next rehearsal may need the same files.
        for removal in list(progress.removal_of_uploads(self._view, rehearsal)):
            try:
                if isinstance(removal, DeleteSecret | DeleteConfig):
                    file = self._view.secrets.get(removal.id) or self._view.configs.get(removal.id)
                    if file:
                        require_unneeded(self._view, file)
                await proposer.propose(removal)
            except SwarmletError as error:
                if error.code not in REFUSALS:  # else somebody has begun to use it
                    raise
        return replace(rehearsal, phase=RehearsalPhase.REMOVING)

    async def _remove_rest(self, rehearsal: Rehearsal) -> Rehearsal:
        """Remove the volumes of the nodes that are there, and after the last node the networks."""
        left = [node_id for node_id in rehearsal.nodes if not await self._clear(node_id, rehearsal)]
        # A node that is cut off still runs its tasks, and must go on knowing their networks.
        if left:
            return replace(rehearsal, nodes=tuple(left))
        for network in rehearsal.networks:
            if self._view.network(network.id):
                await self._leader.proposer.propose(DeleteNetwork(id=network.id))
        now = self._leader.now()
        return replace(rehearsal, phase=RehearsalPhase.REMOVED, nodes=(), remove_at=now)

    async def _clear(self, node_id: str, rehearsal: Rehearsal) -> bool:
        """Try to remove a node's copies. Returns whether nothing of the rehearsal is left there."""
        if self._view.node(node_id) is None:
            return True
        # A task that is still being prepared would create its volume again.
        if node_id in self._view.down_nodes() or progress.has_tasks_on(
            self._view, rehearsal, node_id
        ):
            return False
        with suppress(SwarmletError), trio.move_on_after(_REMOVAL_TIMEOUT):
            await self._nodes.call(
                node_id, REMOVE_COPIES, RemoveCopies(rehearsal.id, rehearsal.prefix)
            )
            return True
        return False
