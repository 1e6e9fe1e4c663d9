"""The API's backend: this machine's cluster membership, health and metrics."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from swarmlet import __version__
from swarmlet.agent.host_subnets import own_addresses
from swarmlet.agent.networks.attachments import AttachmentManager
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.viewer_sockets import ViewerSockets
from swarmlet.api.backend import LocalState, ManagerHealth, Part
from swarmlet.api.core import messages
from swarmlet.config import DaemonConfig
from swarmlet.engine.client import Engine
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.own_events import OwnEventFilter
from swarmlet.errors import NoQuorum, NotASwarmManager, OutcomeUnknown, Unavailable
from swarmlet.features.https.certificates.lego_check import LegoChecker
from swarmlet.host import probe
from swarmlet.manager.event_log import EventLog
from swarmlet.model import ids
from swarmlet.model.address_conflicts import worst_conflict
from swarmlet.model.api.host_facts import HostFacts, LegoFacts, MembershipFacts
from swarmlet.model.dashboard import RaftStatus
from swarmlet.model.forwarding import ServiceRecord
from swarmlet.model.https import acme_settings
from swarmlet.model.listeners import Listener
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.objects import HostShutdown, Service
from swarmlet.model.specs import NodeSpec, Role
from swarmlet.node import addresses, metrics
from swarmlet.node.daemon_ports import DaemonPortKeeper
from swarmlet.node.lifecycle import MembershipOperations
from swarmlet.node.manager_role import manager_health, raft_status
from swarmlet.node.membership import Membership
from swarmlet.node.membership_state import MembershipState
from swarmlet.node.state_dir import StateDir
from swarmlet.obs.metrics import MetricSample
from swarmlet.rpc.core.messages import GoodbyeReason
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.runtime.clock import Instant, Rng, WallClock
from swarmlet.security import ca
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import ChangeSet, StoreView

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager

#: Timeout in seconds for the leadership transfer and the goodbye.
GOODBYE_TIMEOUT: Final = 3.0


class LocalNode:
    """This machine. Implements :class:`swarmlet.api.backend.Backend`."""

    def __init__(self, config: DaemonConfig, *, engine: Engine, now: WallClock, rng: Rng) -> None:
        self._engine = engine
        self._clock = now
        self._rng = rng
        self._config = config
        addresses.parse_manager_addrs(config.managers)  # reject a bad setting at start-up
        state = StateDir(Path(config.state_dir))
        payloads = PayloadStore(Path(config.socket).with_suffix(".files"))
        self.audit_log = state.audit_log
        self.viewer_sockets = ViewerSockets(Path(config.socket).with_suffix(".ro"))
        self.ports = DaemonPortKeeper(config)
        build_membership = partial(
            Membership,
            config,
            state,
            payloads=payloads,
            ports=self.ports,
            viewer_sockets=self.viewer_sockets,
            engine=engine,
            now=now,
            rng=rng,
        )
        self._membership_state = MembershipState(state, payloads, self.ports, build_membership)
        self.lifecycle = MembershipOperations(
            config, state, self._membership_state, engine=engine, now=now, rng=rng
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the stored membership until cancelled. Raises Damaged or DiskFailed, both fatal."""
        await self._membership_state.run(task_status=task_status)

    async def stop(self, shutdown: HostShutdown | None) -> None:
        """Say goodbye to the leader. Unless the host shuts down, containers keep running."""
        membership = self._membership_state.membership
        if membership is None:
            return
        if shutdown is not None:
            for part in membership.features.parts:
                await part.before_shutdown()
            # The goodbye makes other nodes reset their connections to this one, so it comes last.
            await membership.agent.stop_for_host(shutdown)
        reason = GoodbyeReason.SHUTDOWN if shutdown else GoodbyeReason.RESTART
        with trio.move_on_after(GOODBYE_TIMEOUT):
            await membership.send_goodbye(reason)

    def part(self, kind: type[Part]) -> Part:
        return self._membership_state.member().features.part(kind)

    def nodes(self) -> NodeCalls:
        return self._membership_state.member().nodes

    def own_id(self) -> str:
        state = self._membership_state
        if state.locked is not None:
            return state.locked.node_id
        return state.membership.identity.node_id if state.membership else ""

    def local_state(self) -> LocalState:
        if self._membership_state.locked is not None:
            return LocalState(state="locked", node_id=self.own_id(), error=messages.LOCKED)
        membership = self._membership_state.membership
        if membership is None:
            return LocalState(state="inactive")
        identity = membership.identity
        host, _ = addresses.split_host_port(membership.file.advertise_addr)
        manager = membership.role_manager.manager
        problem = self._membership_state.error or membership.describe_problem()
        return LocalState(
            state="error" if problem else "active",
            node_id=identity.node_id,
            node_addr=host,
            role=identity.role,
            error=problem or (manager.split_detector.describe() if manager else ""),
            managers=tuple((peer.id, peer.addr) for peer in membership.file.managers),
        )

    def now(self) -> Instant:
        return self._clock()

    def new_id(self) -> str:
        return ids.new_id(self._rng)

    @contextmanager
    def _use_manager(self) -> Iterator[Manager]:
        """Yield the local manager. Raises NotASwarmManager, also after a demotion in the block."""
        manager = self._membership_state.manager()
        try:
            yield manager
        except (OutcomeUnknown, NoQuorum) as exc:
            membership = self._membership_state.membership
            if membership is not None and membership.identity.role is Role.WORKER:
                raise NotASwarmManager(messages.WORKER_ONLY) from exc
            raise

    def view(self) -> StoreView:
        manager = self._membership_state.manager()
        if manager.replica.view.cluster is None:
            raise Unavailable("this manager does not have the cluster's state yet; try again")
        return manager.replica.view

    def state(self) -> Callable[[], bytes]:
        self.view()
        return self._membership_state.manager().replica.snapshot()

    def stale_reason(self) -> Unavailable | None:
        manager = self._membership_state.manager()
        if manager.member.leadership.leader is None:
            return manager.proposer.no_quorum_error()
        return manager.proposer.lag_reason()

    def manager_health(self) -> dict[str, ManagerHealth]:
        return manager_health(self._membership_state.manager())

    def has_lease(self) -> bool:
        return self._membership_state.manager().member.has_lease()

    async def barrier(self, *, within: float | None = None) -> None:
        with self._use_manager() as manager:
            await manager.proposer.barrier(within=within)

    @contextmanager
    def changes(self) -> Iterator[Callable[[], Awaitable[tuple[ChangeSet, bool]]]]:
        manager = self._membership_state.manager()
        with manager.replica.watch() as watch:

            async def changed() -> tuple[ChangeSet, bool]:
                await watch.wait()
                change, reset = watch.take()
                if self._membership_state.manager() is not manager:
                    raise NotASwarmManager(messages.WORKER_ONLY)
                return change, reset

            yield changed

    def event_log(self) -> EventLog | None:
        membership = self._membership_state.membership
        manager = membership.role_manager.manager if membership else None
        return manager.replica.event_log if manager else None

    async def service_notes(self, service: Service) -> Sequence[tuple[str, str]]:
        parts = self._membership_state.member().features.parts
        return [note for part in parts for note in await part.service_notes(service)]

    def raft_status(self) -> RaftStatus:
        return raft_status(self._membership_state.manager())

    async def metric_samples(self) -> Sequence[MetricSample]:
        return await metrics.node_metrics(self._membership_state.membership)

    async def host_facts(self) -> HostFacts:
        return await _gather_facts(
            self._config, self._membership_state, self.local_state(), self._engine
        )

    def own_events(self) -> OwnEventFilter:
        return self._engine.own_events

    def live_tasks(self) -> Collection[str]:
        membership = self._membership_state.membership
        statuses = membership.agent.statuses() if membership else {}
        return {ident for ident, status in statuses.items() if not status.state.ended}

    async def wait_thawed(self, exec_id: str) -> None:
        with suppress(Unavailable):  # outside a cluster, nothing is paused
            await self._membership_state.member().agent.pauser.wait_thawed(exec_id)

    async def engine_of(self, node_id: str) -> EngineHttpClient:
        return await self._membership_state.member().engine_of(node_id)

    async def propose(self, *commands: AnyCommand) -> None:
        with self._use_manager() as manager:
            await manager.proposer.propose(*commands)

    async def update_node(self, node_id: str, expect: int, spec: NodeSpec) -> None:
        """Replace a node's spec, role included, in one log entry."""
        with self._use_manager() as manager:
            await manager.members.update_node(node_id, expect, spec)

    async def wait_role(self, node_id: str, role: Role) -> None:
        await self._membership_state.member().role_manager.wait_role(node_id, role)

    async def transfer_leadership(self, node_id: str) -> None:
        with self._use_manager() as manager:
            await manager.transfer_leadership(node_id)

    async def remove_node(self, node_id: str, *, force: bool) -> None:
        with self._use_manager() as manager:
            await manager.members.remove_node(node_id, force=force)

    async def rotate_tokens(self, *, worker: bool, manager: bool) -> None:
        """Replace join tokens; the old ones are refused from now on."""
        with self._use_manager() as part:
            await part.members.rotate_tokens(worker=worker, manager=manager)

    def attachments(self) -> AttachmentManager:
        return self._membership_state.member().agent.attachments

    def publishing_services(self) -> Sequence[ServiceRecord]:
        membership = self._membership_state.membership
        if membership is None:
            return ()
        services = sorted(membership.agent.networking.tables.services.items())
        records = [record for _, service in services for record in service.by_addresses()]
        local_addrs = own_addresses() if any(s.publish_address for s in records) else ()
        return [s for s in records if not s.publish_address or s.publish_address in local_addrs]

    async def listeners(self) -> Mapping[str, Collection[Listener]]:
        return await self._membership_state.member().listener_survey.listeners()


# --- facts for the doctor ------------------------------------------------------------------------


async def _gather_facts(
    config: DaemonConfig, membership_state: MembershipState, local: LocalState, engine: Engine
) -> HostFacts:
    """Gather this machine's host, network and membership facts for ``doctor``."""
    membership = membership_state.membership
    data_port = membership.agent.networking.tables.data_port if membership else DEFAULT_DATA_PORT
    listen_addr = membership.file.listen_addr if membership else config.listen_addr
    _, control_port = addresses.parse_listen_addr(listen_addr)
    facts = await probe.gather_facts(
        engine, Path(config.state_dir), control_port=control_port, data_port=data_port
    )
    if membership:
        plan, _ = await membership.agent.networking.desired_plan()
        tables = membership.agent.networking.tables
        facts = replace(
            facts,
            past_firewall=await probe.services_past_firewall(plan.tables),
            blocks_transit=plan.host.blocks_transit,
            address_conflict=worst_conflict(facts.subnets, tables),
            on_ssh_port=await probe.services_on_ssh_port(tables),
            task_cap=await membership.agent.pressure.check_cap(),
            lego=await _lego_facts(membership),
        )
    manager = membership.role_manager.manager if membership else None
    cluster = manager.replica.view.cluster if manager else None
    set_aside = StateDir(Path(config.state_dir)).logs_set_aside()
    return replace(
        facts,
        pools=cluster.address_pools if cluster else (),
        daemon=__version__,
        reach=await membership.reachability.facts() if membership else facts.reach,
        member=replace(_membership(membership_state, local), set_aside=tuple(map(str, set_aside))),
    )


async def _lego_facts(membership: Membership) -> dict[str, LegoFacts]:
    verdicts = await membership.features.part(LegoChecker).own_verdicts()
    return {
        domain: LegoFacts(
            summary=verdict.summary,
            is_checked=not verdict.unchecked,
            fails=bool(verdict.problem),
            advice=verdict.advice,
        )
        for domain, verdict in verdicts.items()
    }


def _membership(membership_state: MembershipState, local: LocalState) -> MembershipFacts:
    membership = membership_state.membership
    identity = membership.identity if membership else membership_state.locked
    if identity is None:
        return MembershipFacts(state=local.state)
    issued, expires = ca.validity(identity.cert)
    facts = MembershipFacts(
        state=local.state,
        error=local.error,
        issued=issued,
        expires=expires,
        authority_expires=ca.validity(identity.ca)[1],
    )
    if membership is not None:
        problem = membership.advertiser.problem or membership.role_manager.addresses.problem
        facts = replace(facts, address=membership.file.advertise_addr, address_trouble=problem)
        facts = replace(facts, seeks_leader_at=membership.seeks_leader_at())
    manager = membership.role_manager.manager if membership else None
    return facts if manager is None else _with_manager_facts(facts, manager)


def _with_manager_facts(facts: MembershipFacts, manager: Manager) -> MembershipFacts:
    """Add the facts that only a manager has: quorum, node count, autolock and role changes."""
    managers, view = manager_health(manager).values(), manager.replica.view
    return replace(
        facts,
        managers=len(managers),
        reachable=sum(peer.answers for peer in managers),
        missed_at=manager.reachability.unreachable_address(),
        missed=tuple(manager.reachability.unreachable_managers()),
        nodes=sum(1 for _ in view.nodes()),
        has_leader=manager.member.leadership.leader is not None,
        autolock=bool(view.cluster and view.cluster.unlock_key),
        needs_lego=bool(acme_settings.DNS.read(view.cluster_labels)),
        changing_roles={
            node.display_name: node.spec.role
            for node in view.nodes()
            if not manager.members.roles.is_complete(node.id, node.spec.role)
        },
    )
