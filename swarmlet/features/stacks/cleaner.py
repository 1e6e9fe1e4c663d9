"""Ends a removal on the leader: takes away the stack's history, files, networks and volumes.

Each act first proves through the log that the plan still runs. So nothing goes after its end, when
a new stack may have the same name. A new leader begins again with what is left.
"""

from contextlib import suppress
from typing import Final

import trio

from swarmlet.api.access import ownership
from swarmlet.api.access.messages import visible_message
from swarmlet.api.access.permissions import require_permission
from swarmlet.api.routes.secrets import require_unneeded
from swarmlet.control.stacks import cleanup
from swarmlet.errors import REFUSALS, FailedPrecondition, NotFound, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes import removal
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.access.roles import Permission
from swarmlet.model.objects import Config, Network, NodeState, Secret
from swarmlet.model.stack_plans import Cleanup, FailureCause, Plan, PlanFailure
from swarmlet.model.stack_rehearsals import copy_name
from swarmlet.model.volumes.reports import VOLUME_REMOVAL_TIMEOUT, VolumeRemoval, describe_left
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import (
    AnyCommand,
    CleanUp,
    DeleteConfig,
    DeleteDeployments,
    DeleteNetwork,
    DeleteSecret,
    EndPlan,
    Leftover,
)
from swarmlet.state.plans import running_plan
from swarmlet.state.store import ChangeSet, StoreView

#: Seconds between two tries.
_RETRY: Final = 1.0

#: Seconds for stopping tasks to leave a network, and for nodes to report removed containers.
_TASKS_LEAVE: Final = 60.0
_CONTAINERS_LEAVE: Final = 3.0


class StackCleaner(LeaderTask):
    """Runs the clean-ups of all stacks side by side. It is idle without one."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._leader = leader
        self._node = node
        self._wakeup = Wakeup()
        self._changed = Wakeup()
        self._busy: set[str] = set()

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        self._changed.notify()
        if change.of(view.plans):
            self._wakeup.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                view = self._leader.replica.view
                for stack in sorted(view.plans.keys() - self._busy):
                    if (plan := running_plan(view, stack)) and plan.cleanup:
                        self._busy.add(stack)
                        nursery.start_soon(self._attend, stack)
                await self._wakeup.take()

    async def _attend(self, stack: str) -> None:
        while (plan := running_plan(self._leader.replica.view, stack)) and plan.cleanup:
            try:
                await self._advance(stack, plan, plan.cleanup)
            except SwarmletError:  # the plan has ended, or the managers do not answer
                await trio.sleep(_RETRY)
        self._busy.remove(stack)

    async def _advance(self, stack: str, plan: Plan, wanted: Cleanup) -> None:
        leader = self._leader
        if wanted.has_volumes and plan.generation is None:
            note = CleanUp(stack=stack, id=plan.id, generation=leader.generation)
            await leader.proposer.propose(note)
        elif wanted.is_whole and leader.replica.view.rehearsal_in(copy_name(stack)):
            await self._changed.wait()  # it ends now, and has the stack's secrets until then
        elif cleanup.is_due(leader.replica.view, plan):
            failure = await _Sweep(leader, self._node, stack, plan, self._changed).run(wanted)
            await leader.proposer.propose(EndPlan(stack=stack, id=plan.id, failure=failure))
        else:
            await self._changed.wait()


class _LeaderAccess:
    """The leader as a :class:`.removal.ClusterAccess`."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._leader = leader
        self._node = node

    def view(self) -> StoreView:
        return self._leader.replica.view

    def nodes(self) -> NodeCalls:
        return self._node.nodes

    def new_id(self) -> str:
        return self._leader.new_id()

    async def barrier(self) -> None:
        await self._leader.proposer.barrier()

    async def propose(self, *commands: AnyCommand) -> None:
        await self._leader.proposer.propose(*commands)


class _Sweep:
    """One attempt to delete what a removed stack has left: files, networks and volumes."""

    def __init__(
        self, leader: LeaderContext, node: FeatureContext, stack: str, plan: Plan, changed: Wakeup
    ) -> None:
        self._cluster = _LeaderAccess(leader, node)
        self._leader = leader
        self._engine_of = node.engine_of
        self._stack = stack
        self._plan = plan
        self._changed = changed

    async def run(self, wanted: Cleanup) -> PlanFailure | None:
        """Remove the stack's leftovers, and return a failure if the cluster refuses that.

        Other errors leave the outcome open, and are raised as SwarmletError.
        """
        try:
            return await self._remove_all(wanted)
        except SwarmletError as error:
            if error.code not in REFUSALS:
                raise
            return PlanFailure(FailureCause.REFUSED, self._visible(error), code=error.code)

    async def _remove_all(self, wanted: Cleanup) -> PlanFailure | None:
        view = self._cluster.view
        stack = self._stack
        if wanted.is_whole:
            await self._commit(DeleteDeployments(stack=stack))
            for file in cleanup.files_of(view(), stack, wanted):
                await self._remove_file(file)
            await self._remove_networks()
        if wanted.has_volumes and (left := await self._remove_volumes(wanted)):
            return PlanFailure(FailureCause.VOLUMES, ": ".join(describe_left(stack, left)))
        for record in cleanup.path_records(view(), stack) if wanted.all_volumes else ():
            await self._remove_file(record)
        return None

    def _visible(self, error: SwarmletError) -> str:
        view = self._cluster.view()
        if self._plan.by_deployer:
            with suppress(SwarmletError):
                return visible_message(view, cleanup.caller_of(view, self._plan), error)
        return error.message

    async def _commit(
        self, leftover: Leftover | None = None, *, cleaned: str = "", begun_volume: str = ""
    ) -> None:
        """Commit one step of the clean-up. Raises OutOfSequence if the plan has ended."""
        view = self._cluster.view()
        caller = cleanup.caller_of(view, self._plan)
        if leftover is not None and not caller.is_admin:
            ownership.require_own_command(view, caller, leftover)
        command = CleanUp(
            stack=self._stack,
            id=self._plan.id,
            leftover=leftover,
            cleaned=cleaned,
            begun_volume=begun_volume,
        )
        with suppress(NotFound):  # somebody else was quicker
            await self._cluster.propose(command)

    async def _remove_file(self, file: Secret | Config) -> None:
        require_unneeded(self._cluster.view(), file)
        delete = DeleteSecret(id=file.id) if isinstance(file, Secret) else DeleteConfig(id=file.id)
        await self._commit(delete, cleaned=f"{ownership.noun_of(file)} {file.spec.name}")

    async def _remove_networks(self) -> None:
        """Try each network, then raise the first refusal."""
        refusals = []
        for network in cleanup.networks_of(self._cluster.view(), self._stack):
            await self._await_leavers(network)
            line = f"network {network.spec.name}"
            try:
                await self._commit(DeleteNetwork(id=network.id), cleaned=line)
            except FailedPrecondition as error:
                refusals.append(error)
        if refusals:
            raise refusals[0]

    async def _await_leavers(self, network: Network) -> None:
        view = self._cluster.view
        has_tasks = any(map(view().task, view().address_holders(network.id)))
        with trio.move_on_after(_TASKS_LEAVE if has_tasks else _CONTAINERS_LEAVE):
            while view().address_holders(network.id) and not any(view().services_in(network.id)):
                await self._changed.wait()

    # --- volumes ----------------------------------------------------------------------------------

    async def _remove_volumes(self, wanted: Cleanup) -> list[VolumeRemoval]:
        """Remove the stack's volumes, and return the removals that have failed."""
        cleanup.require_consent(self._plan, self._leader.generation, self._leader.now())
        volumes = removal.StackVolumes(
            self._stack,
            wanted.volumes,
            takes_all=wanted.all_volumes,
            view=self._cluster.view,
            engine_of=self._engine_of,
            permit=self._permit,
            confirm=self._begin_managed,
        )
        deadline = trio.current_time() + (self._plan.timeout / SECOND or VOLUME_REMOVAL_TIMEOUT)
        while True:
            await self._commit()
            outcomes = await removal.remove_of_stack(self._cluster, volumes)
            for each in outcomes:
                if not each.error:
                    await self._commit(cleaned=f"volume {each.name} on {each.node}")
            left = [each for each in outcomes if each.error]
            if not left:
                await self._finish_managed()
            # A volume becomes free when its last container is gone. A silent node is not awaited.
            may_pass = any(each.name for each in left) or (left and self._awaits_nodes())
            if not may_pass or trio.current_time() > deadline:
                return left
            await trio.sleep(_RETRY)

    def _awaits_nodes(self) -> bool:
        """Whether a node that is not down has yet to connect to this leader."""
        up = (n for n in self._cluster.view().nodes() if n.status.state is not NodeState.DOWN)
        return any(
            n.status.state is not NodeState.READY or not self._leader.format_of(n.id) for n in up
        )

    async def _permit(self, volume: str, label: str) -> None:
        await self._commit()
        view = self._cluster.view()
        cleanup.require_unmounted(view, self._stack, volume)
        caller = cleanup.caller_of(view, self._plan)
        require_permission(caller, Permission.OPERATE)
        removal.require_own(view, caller, volume, label)

    async def _begin_managed(self, volume: str) -> None:
        await self._commit(begun_volume=volume)

    async def _finish_managed(self) -> None:
        """Remove the copies and the record of a volume that its engine no longer lists.

        The next stack of this name would get the old data from them.
        """
        plan = running_plan(self._cluster.view(), self._stack)
        for name in plan.begun_volumes if plan else ():
            group = self._cluster.view().volumes.get(name)
            if group and group.primary:
                await removal.remove_managed(
                    self._cluster, group, name, force=False, confirm=self._begin_managed
                )
