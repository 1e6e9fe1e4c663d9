"""The operations that change this machine's membership: init, restore, join, leave, unlock."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NoReturn

import trio
from msgspec.structs import replace

from swarmlet.agent.host_subnets import own_subnets
from swarmlet.api.backend import InitRequest, JoinRequest, ManagerHealth
from swarmlet.api.core import messages
from swarmlet.config import DaemonConfig
from swarmlet.engine.client import Engine
from swarmlet.errors import (
    AlreadyInSwarm,
    Damaged,
    EngineUnavailable,
    FailedPrecondition,
    InvalidInput,
    NoQuorum,
    NotLocked,
    SwarmletError,
    SwarmLocked,
    Unavailable,
)
from swarmlet.host import probe
from swarmlet.host.core import checks
from swarmlet.model import older_texts
from swarmlet.model.api.cluster_state import RestoreRequest, RestoreResult
from swarmlet.model.encryption import encryption_of
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.wireguard import WireGuard
from swarmlet.node import addresses, join, join_checks, transport
from swarmlet.node.join_checks import Joiner, refuse_ipv6_address, refuse_ipv6_only_machine
from swarmlet.node.manager_role import RoleManager, load_manager, manager_health, manager_modules
from swarmlet.node.membership import Membership
from swarmlet.node.membership_state import MembershipState
from swarmlet.node.state_dir import NodeFile, StateDir
from swarmlet.node.survivor import require_survivor
from swarmlet.rpc.core.messages import GoodbyeReason, Peer
from swarmlet.runtime import log
from swarmlet.runtime.clock import Rng, WallClock
from swarmlet.runtime.polling import poll_until
from swarmlet.security import ca
from swarmlet.security.identity import Identity
from swarmlet.security.keyring import WrongUnlockKey

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager
    from swarmlet.node.bootstrap import ClusterBootstrap


#: Timeout in seconds for a joining node to get its session, and for a manager its vote.
JOIN_TIMEOUT: Final = 20.0

#: Seconds by which the response to a wrong unlock key is delayed.
WRONG_KEY_PAUSE: Final = 1.0

#: Timeout in seconds for the first manager of a new cluster to become ready.
INIT_TIMEOUT: Final = 10.0

#: Seconds after which ``init`` gives up and undoes its work. A busy machine needs tens of them.
FIRST_SESSION_TIMEOUT: Final = 45.0

#: Seconds that a halted manager looks for a leader before it may force a new cluster.
LEADER_SEARCH: Final = 10.0


class MembershipOperations:
    """Runs init, restore, join, leave and unlock, one at a time."""

    def __init__(
        self,
        config: DaemonConfig,
        state: StateDir,
        membership_state: MembershipState,
        *,
        engine: Engine,
        now: WallClock,
        rng: Rng,
    ) -> None:
        self._config = config
        self._state = state
        self._membership_state = membership_state
        self._engine = engine
        self._clock = now
        self._rng = rng
        self._lock = trio.Lock()

    async def init(self, request: InitRequest) -> str:
        """Create a cluster with this node as its manager; return the node's ID.

        With ``force_new_cluster``, a manager keeps its state and becomes the only manager.
        """
        async with self._lock:
            if request.force_new_cluster:
                self._membership_state.require_unlocked()
            membership = self._membership_state.membership
            if request.force_new_cluster and membership is not None:
                if membership.role_manager.halted:
                    await _require_may_continue(membership)
                else:
                    await _require_quorum_lost(self._membership_state.manager())
                await force_new_cluster(membership, request)
                return membership.identity.node_id
            self._require_no_cluster()
            await self._require_host_ready(data_port=request.data_port)
            if encryption_of(request.spec.labels):
                await _require_wireguard()
            await refuse_ipv6_only_machine(request.advertise_addr or self._config.advertise_addr)
            file = self._addresses(request)
            await load_manager()
            founded = manager_modules.bootstrap.bootstrap_cluster(
                request, file.advertise_addr, subnets=own_subnets(), now=self._clock, rng=self._rng
            )
            return await self._start_cluster(founded, file)

    async def restore(self, request: RestoreRequest) -> RestoreResult:
        """Restore a lost cluster from a backup, also on a worker that has outlived its managers.

        Raises InvalidInput, FailedPrecondition or AlreadyInSwarm.
        """
        async with self._lock:
            survivor = self._membership_state.membership
            # A rehearsal must not take a machine from the real cluster, even if it seems lost.
            if survivor is None or request.rehearsal:
                self._require_no_cluster()
            await load_manager()
            store = manager_modules.snapshot.read_backup(request.state)
            assert store.cluster is not None, "read refuses a state without one"
            former_id = survivor.identity.node_id if survivor else ""
            if survivor:
                await require_survivor(survivor, store.cluster.id)
            # A survivor's own tunnels may hold the port.
            await self._require_host_ready(data_port=0 if survivor else store.cluster.data_port)
            # A backup of a rehearsal says nothing of the real cluster, which may well run.
            is_rehearsal = request.rehearsal or store.is_rehearsal
            if not (request.force or is_rehearsal):
                await manager_modules.bootstrap.require_cluster_lost(store, besides=former_id)
            subnets = own_subnets()
            if not survivor:  # a survivor has had these networks all along
                manager_modules.bootstrap.require_networks_fit(store, subnets)
            file = self._addresses(_as_before(request, survivor) if survivor else request)
            former_nodes = manager_modules.bootstrap.former_nodes(store)
            own_volumes = manager_modules.bootstrap.volumes_on(store, former_id)
            founded = manager_modules.bootstrap.restore_cluster(
                store,
                file.advertise_addr,
                hostname=socket.gethostname(),
                now=self._clock,
                rng=self._rng,
                is_rehearsal=is_rehearsal,
                subnets=subnets,
            )
            if survivor:  # last, so that its tasks go on serving after each refusal
                await self._give_up(survivor)
            node_id = await self._start_cluster(founded, file)
            return RestoreResult(node_id, former_nodes, own_volumes)

    async def leave_lost(self, cluster_id: str) -> None:
        """Leave a cluster whose managers are lost, and keep the images for the restored one."""
        async with self._lock:
            survivor = self._membership_state.member()
            await require_survivor(survivor, cluster_id)
            await self._give_up(survivor)

    async def _give_up(self, survivor: Membership) -> None:
        self._state.require_writable()
        # A client that hangs up must not leave a member without its tasks and networks.
        with trio.CancelScope(shield=True):
            await survivor.agent.tear_down(notify_managers=False)
            await self._membership_state.end()
        self._state.audit_log.flush()  # closes its deleted file, or the next write would fail
        log.info("left-cluster", lost=True)

    async def _start_cluster(self, founded: ClusterBootstrap, file: NodeFile) -> str:
        """Start this node as the first manager of a cluster. A failure leaves no files behind."""
        await transport.check_port_free(*addresses.split_host_port(file.listen_addr))
        identity = founded.identity
        file = replace(file, managers=(Peer(identity.node_id, file.advertise_addr),))
        self._state.mark_incomplete()
        try:
            self._save(identity, file)
            if founded.state:
                manager_modules.storage.bootstrap_from_state(
                    founded.state,
                    founded.index,
                    member=identity.node_id,
                    directory=self._state.raft,
                    key=self._state.keyring.keys.raft,
                )
            membership = await self._membership_state.start(identity, founded.commands)
            if not founded.state:
                await self._wait_first_session(membership)
        except BaseException:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + INIT_TIMEOUT):
                await self._membership_state.end()
            raise
        self._state.mark_complete()
        log.info(
            "cluster-created",
            cluster=identity.cluster_id,
            node=identity.node_id,
            restored=bool(founded.state),
        )
        if founded.state:  # services already run, so a timeout does not undo the restore
            with trio.move_on_after(INIT_TIMEOUT):
                await membership.wait_ready()
        return identity.node_id

    async def _wait_first_session(self, membership: Membership) -> None:
        """Wait until this node's agent has found its manager. Raises Unavailable."""
        host, _ = addresses.split_host_port(membership.file.advertise_addr)
        if not addresses.has_address(host):
            addresses.warn_if_not_local(host)
        with trio.move_on_after(FIRST_SESSION_TIMEOUT):
            await membership.wait_ready()
            return
        # A node does not dial its own advertised address, so that cannot be the cause.
        dialed = addresses.local_dial_addr(membership.file.listen_addr)
        raise Unavailable(
            f"the new manager did not answer at {dialed} within {FIRST_SESSION_TIMEOUT:.0f} s, "
            "so no cluster was created",
            advice="repeat the command when the machine is less busy; if it is idle, "
            "check that no firewall blocks that address",
        )

    async def join(self, request: JoinRequest) -> None:
        """Join a cluster. Returns when the leader has welcomed this node."""
        async with self._lock:
            self._require_no_cluster()
            await self._require_host_ready()
            await refuse_ipv6_only_machine(request.advertise_addr or self._config.advertise_addr)
            file = self._addresses(request)
            refuse_ipv6_address(file.advertise_addr, file.data_addr)
            no_tunnel = await WireGuard(CommandRunner()).unsupported_reason()
            self._state.mark_incomplete()
            admission = None
            try:
                async with join_checks.answering(file.listen_addr) as nonce:
                    admission = await join.join_cluster(
                        request.remote_addrs,
                        request.token,
                        addr=file.advertise_addr if file.asked_addr else file.listen_addr,
                        availability=request.availability,
                        now=self._clock,
                        joiner=Joiner(
                            file, nonce, no_tunnel, bool(self._config.managers), own_subnets()
                        ),
                    )
                join.check_clock_skew(ca.validity(admission.identity.cert), self._clock())
                self._save(admission.identity, replace(file, managers=admission.managers))
                self._state.mark_complete()  # from here on others may count on this node
                membership = await self._membership_state.start(admission.identity)
            except BaseException:
                if admission is not None:
                    await join.withdraw(admission)  # noqa: ASYNC102 - it shields itself
                self._state.wipe()  # else the next start of the daemon would try it again
                raise
            with trio.move_on_after(JOIN_TIMEOUT) as scope:
                await membership.wait_ready()
            if scope.cancelled_caught:
                raise Unavailable(
                    "Timeout was reached before node joined. The attempt to join the swarm will "
                    'continue in the background. Use the "docker info" command to see the '
                    "current swarm status of your node.",
                    advice=f"this node tries {', '.join(p.addr for p in membership.file.managers)}"
                    "; sudo swarmlet doctor says more, and swarmlet leave ends the attempt",
                )
            if failure := await membership.reachability.join_failure():
                await membership.send_goodbye(GoodbyeReason.LEAVE)
                await membership.agent.tear_down()
                await join.withdraw(admission)
                await self._membership_state.end()
                log.warning("join-undone")
                raise failure

    async def leave(self, *, force: bool) -> None:
        """Leave the cluster: stop this node's tasks and delete its cluster state."""
        async with self._lock:
            self._state.require_writable()  # else the next daemon would be a member again
            if self._membership_state.locked is not None:
                await self._leave_locked(self._membership_state.locked, force=force)
                return
            membership = self._membership_state.membership
            if membership is None:
                raise Unavailable(messages.NOT_IN_SWARM)
            if not force:
                if membership.role_manager.halted:
                    raise Unavailable(
                        f"{messages.LEAVING_MANAGER}Use `--force` to delete its state.",
                        advice=membership.describe_problem(),
                    )
                await wait_for_demotion(membership.role_manager)
                if (manager := membership.role_manager.manager) is not None:
                    refuse_manager(list(manager_health(manager).values()))
                await membership.agent.require_dispensable()
            keeps_data = False
            if not self._membership_state.error:
                for part in membership.features.parts:
                    keeps_data |= await part.before_leave(force=force)
            await leave_cluster(membership, notify_managers=not self._membership_state.error)
            await self._membership_state.end(keeps_data=keeps_data)
            self._state.wipe_set_aside()  # those logs have the cluster's secrets
            log.info("left-cluster")

    async def _leave_locked(self, identity: Identity, *, force: bool) -> None:
        if not force:
            raise SwarmLocked(messages.LEAVING_LOCKED)
        membership = self._membership_state.build_membership(identity)
        await membership.agent.abandon()
        await _after_leave(membership)
        await self._membership_state.end(keeps_data=False)
        log.info("left-cluster", locked=True)

    async def unlock(self, unlock_key: str) -> None:
        """Unlock a locked manager and resume its membership.

        Raises NotLocked, NotASwarmManager, InvalidInput, or WrongUnlockKey after a delay.
        """
        async with self._lock:
            if self._membership_state.locked is None:
                self._membership_state.manager()
                raise NotLocked
            try:
                self._state.keyring.unlock(unlock_key)
            except WrongUnlockKey:
                await trio.sleep(WRONG_KEY_PAUSE)
                raise
            try:
                identity = self._state.load_identity()
                assert identity is not None
                await self._membership_state.resume(identity)
            except Damaged as exc:
                if type(exc) is Damaged:  # the state of a newer release must not be given up
                    exc.advice += (
                        "; those commands refuse a locked manager, so first run swarmlet leave "
                        "--force on it, which deletes its stored images and keeps its volumes"
                    )
                raise
            log.info("unlocked")

    async def _require_host_ready(self, *, data_port: int = 0) -> None:
        """Run doctor's essential checks. Raises EngineUnavailable or FailedPrecondition."""
        facts = await probe.gather_essential_facts(
            self._engine, self._state.root, data_port=data_port
        )
        blockers = checks.blocking_problems(facts)
        if not blockers:
            return
        only_engine = len(blockers) == 1 and facts.engine.error
        raise (EngineUnavailable if only_engine else FailedPrecondition)(
            "; ".join(blocker.detail for blocker in blockers),
            advice="; ".join(blocker.fix for blocker in blockers),
        )

    def _require_no_cluster(self) -> None:
        """Raise AlreadyInSwarm in a cluster, or Damaged if a former member's files remain."""
        if (
            self._membership_state.membership is not None
            or self._membership_state.locked is not None
        ):
            raise AlreadyInSwarm(messages.ALREADY_IN_SWARM)
        self._state.prepare()
        self._state.require_no_leftovers()

    def _addresses(self, request: InitRequest | JoinRequest | RestoreRequest) -> NodeFile:
        host, port = addresses.parse_listen_addr(request.listen_addr or self._config.listen_addr)
        advertised = request.advertise_addr or self._config.advertise_addr
        return NodeFile(
            listen_addr=addresses.join_host_port(host, port),
            advertise_addr=addresses.resolve_advertise_addr(advertised, port),
            asked_addr=advertised and addresses.normalize_advertise_setting(advertised, port),
            setting_addr=self._config.advertise_addr,
            data_addr=addresses.resolve_data_path_addr(request.data_addr),
        )

    def _save(self, identity: Identity, file: NodeFile) -> None:
        self._state.save_node(file)
        self._state.identity.save(identity)


def _as_before(request: RestoreRequest, survivor: Membership) -> RestoreRequest:
    """Complete a request with the addresses that this machine had in the lost cluster.

    The defaults might be a public address, or a port that a Swarm uses.
    """
    former = survivor.file
    is_default = request.listen_addr in ("", ANYWHERE)
    return replace(
        request,
        listen_addr=former.listen_addr if is_default else request.listen_addr,
        advertise_addr=request.advertise_addr or survivor.agent.advertised_ip(),
        data_addr=request.data_addr or former.data_addr,
    )


async def _require_wireguard() -> None:
    if reason := await WireGuard(CommandRunner()).unsupported_reason():
        raise FailedPrecondition(
            "--encrypt needs WireGuard, which this machine does not have", advice=reason
        )


#: Timeout in seconds for this manager's demotion or removal from Raft.
MEMBER_TIMEOUT: Final = 5.0


async def wait_for_demotion(manager_role: RoleManager) -> None:
    """Wait briefly for a pending demotion, after which the node may leave as a worker."""
    if manager_role.is_demoted():
        with trio.move_on_after(MEMBER_TIMEOUT):
            await manager_role.manager_gone.wait()


def refuse_manager(managers: Sequence[ManagerHealth]) -> NoReturn:
    """Raise Unavailable, in Docker's words, for a manager that leaves without ``--force``."""
    text = messages.LEAVING_MANAGER
    if not managers:
        text += "Its promotion has not finished. Use `--force` to ignore this message."
        advice = "demote this node first, on another manager: swarmlet node demote NODE"
    elif len(managers) == 1:
        text += (
            "Removing the last manager erases all current state of the swarm. "
            "Use `--force` to ignore this message."
        )
        advice = (
            "to keep the state, first make another node a manager (swarmlet node promote NODE, "
            "or join with the token of swarmlet join-token manager), and demote this node there"
        )
    else:
        reachable = sum(1 for manager in managers if manager.reachable)
        text += (
            f"Removing this node leaves {reachable - 1} managers out of {len(managers)}. "
            "The only way to restore a swarm that has lost consensus is to reinitialize it with "
            "`--force-new-cluster`. Use `--force` to suppress this message."
        )
        advice = "demote this node first: swarmlet node demote NODE"
    raise Unavailable(text, advice=advice)


async def leave_cluster(membership: Membership, *, notify_managers: bool = True) -> None:
    """Leave Raft, send a goodbye, and stop this node's tasks. Never fails or hangs.

    ``notify_managers`` is off for a removed or cloned node, which must not detach containers there.
    """
    try:
        with trio.fail_after(MEMBER_TIMEOUT):
            await membership.role_manager.leave_raft()
    except (SwarmletError, trio.TooSlowError) as exc:
        log.warning("raft-member-not-removed", reason=str(exc) or "no leader confirmed it in time")
    await membership.send_goodbye(GoodbyeReason.LEAVE)
    await membership.agent.tear_down(notify_managers=notify_managers)
    await _after_leave(membership)


async def _after_leave(membership: Membership) -> None:
    for part in membership.features.parts:
        await part.after_leave()


# One manager continues alone after a permanent loss of quorum. The intent is saved first, so a
# daemon that is killed meanwhile finishes at its next start. See docs/design/consensus.md.

#: The Docker CLI's default for --listen-addr.
ANYWHERE: Final = "0.0.0.0:2377"


async def force_new_cluster(membership: Membership, request: InitRequest) -> None:
    """Make this manager the cluster's only one; containers keep running. Raises InvalidInput."""
    file, node_id = membership.file, membership.identity.node_id
    if request.address_pools or request.data_port != DEFAULT_DATA_PORT:
        raise InvalidInput(
            "the cluster keeps its address pools and its data path port",
            advice="leave out --default-addr-pool and --data-path-port",
        )
    if request.listen_addr not in ("", ANYWHERE, file.listen_addr):
        raise InvalidInput(
            f"this node keeps its listen address, {file.listen_addr}",
            advice="leave out --listen-addr",
        )
    if addresses.resolve_data_path_addr(request.data_addr) not in ("", file.data_addr):
        raise InvalidInput(
            "this node keeps its address for packets of networks",
            advice="leave out --data-path-addr",
        )
    addr = file.advertise_addr
    if request.advertise_addr:
        addr = addresses.resolve_advertise_addr(
            request.advertise_addr, membership.agent.listen_port
        )
    # Behind NAT the probe fails, so repeating the current address skips it.
    confirmed = bool(request.advertise_addr) and addr == file.advertise_addr
    if not confirmed and not await membership.agent.probe(node_id, addr):
        raise InvalidInput(
            f"this node cannot connect to itself at {addr}",
            advice="set --advertise-addr to an address of this machine, with the port on which it "
            f"listens ({file.listen_addr})",
        )
    log.warning("forcing-new-cluster", node=node_id, addr=addr)
    await membership.role_manager.force_new_cluster(addr)


async def _require_may_continue(membership: Membership) -> None:
    """Refuse ``--force-new-cluster`` on a stopped manager without state, or if a leader exists."""
    halted = membership.role_manager.halted
    lacks_state = membership.file.halted_without_state
    if lacks_state is None:
        lacks_state = older_texts.is_halted_without_state(halted)
    if halted and lacks_state:
        raise FailedPrecondition(
            f"this manager has stopped: {halted}",
            advice="run this command on another manager, or restore a backup",
        )
    with trio.move_on_after(LEADER_SEARCH):
        await poll_until(lambda: membership.agent.session.manager, period=0.1)
    if leader := membership.agent.session.manager:
        raise FailedPrecondition(
            f"the manager at {leader} leads the cluster: if this manager continued alone, there "
            "would be two clusters",
            advice="on that manager, run swarmlet node demote NODE and swarmlet node promote NODE",
        )


async def _require_quorum_lost(manager: Manager) -> None:
    """Refuse a forced cluster while a quorum exists, or if this manager lacks the state."""
    if not manager.is_ready():
        raise FailedPrecondition(
            "this manager does not have the cluster's state: it had not finished joining",
            advice="run this command on another manager that survived",
        )
    if manager.is_sole_voter():
        return
    try:
        await manager.proposer.barrier()
    except NoQuorum:
        return
    raise FailedPrecondition(
        "the managers of this swarm have a quorum: if this manager continued alone, there would "
        "be two clusters",
        advice="to remove managers that you do not want, run swarmlet node demote NODE",
    )
