"""Reports how this node's kernel and DNS differ from the plan, for ``network doctor``."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.model.diagnostics import FirewallBlock, NodeCheck, TrafficKind
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.node_faults import Fault, Faults
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.plan.constants import DEVICE, ENCRYPTED_DEVICE, ENGINE_TABLE
from swarmlet.runtime.clock import Seconds

#: Seconds to wait for pending updates to reach the kernel before comparing.
SETTLED_WITHIN: Final = Seconds(2.0)

#: The number of comparisons, and the seconds between them. The kernel follows task changes within
#: about a second (:mod:`swarmlet.net.kernel.monitor`), so only a difference in every round counts.
CHECK_ROUNDS: Final = 5
CHECK_INTERVAL: Final = Seconds(0.5)

#: Timeout in seconds for a repair, which takes under a second. The forwarder retries failures.
REPAIRED_WITHIN: Final = Seconds(10.0)

#: The most differences to list; a flushed table has thousands.
MAX_LISTED: Final = 50

#: Seconds without a session that a change of the leader does not explain.
SESSION_GRACE: Final = Seconds(10.0)

#: Seconds in which a dead process or a deleted rule is back. The leader's survey waits for 4.
BACK_WITHIN: Final = Seconds(2.5)
WAIT_STEPS: Final = 25

_NO_RECORDS: Final = "no manager has sent this node its forwarding records yet"


async def check_networking(
    forwarder: Forwarder, tables: ForwardingTables, *, resolver: str, fix: bool = False
) -> NodeCheck:
    """Compare the kernel with the plan; ``fix`` repairs it first. ``resolver`` is a DNS error."""
    if not tables.me:
        return NodeCheck(failure=_NO_RECORDS, resolver=resolver)
    failure = ""
    drift = list[str]()
    remaining = list[str]()
    refusals = tuple[FirewallBlock, ...]()
    suspects = tuple[str, ...]()
    with trio.move_on_after(SETTLED_WITHIN):
        await forwarder.wait_applied()
    try:
        if fix:
            drift = await forwarder.find_drift()
            with trio.move_on_after(REPAIRED_WITHIN):
                await forwarder.repair()
        remaining = await _lasting_differences(forwarder)
        refusals, suspects = await forwarder.firewall_blocks()
    except ForwardingFailed as exc:
        failure = exc.message
    plan = await forwarder.desired_plan()
    device, encrypted_device = map(plan.links.devices.get, (DEVICE, ENCRYPTED_DEVICE))
    return NodeCheck(
        differences=tuple(remaining[:MAX_LISTED]),
        more=max(0, len(remaining) - MAX_LISTED),
        repaired=tuple(difference for difference in drift if difference not in set(remaining))[
            :MAX_LISTED
        ],
        failure=failure or forwarder.failure,
        problems=tuple(filter(None, (forwarder.seal_problem, *plan.problems)))[:MAX_LISTED],
        resolver=resolver,
        refusals=tuple(
            block for block in refusals if block.traffic not in _unneeded_traffic(tables)
        ),
        suspects=suspects,
        mtu=device.mtu if device else 0,
        encrypted_mtu=encrypted_device.mtu if encrypted_device else 0,
        data_port=tables.data_port,
        control_port=tables.control_port,
    )


async def lasting_problem(check: Callable[[], Awaitable[str]]) -> str:
    """Why a helper process does not work; "" if it works within the time that a restart takes."""
    problem = "its process does not answer"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_cancel_after_waking_time, nursery.cancel_scope)
        while problem := await check():  # noqa: ASYNC110 - no event announces it
            await trio.sleep(CHECK_INTERVAL)
        nursery.cancel_scope.cancel()
    return problem


async def _cancel_after_waking_time(scope: trio.CancelScope) -> None:
    """Cancel a scope once this daemon has been running for BACK_WITHIN.

    The wait is split into steps, so that a stall of the daemon itself is not counted against the
    process that it waits for.
    """
    for _ in range(WAIT_STEPS):
        await trio.sleep(BACK_WITHIN / WAIT_STEPS)
    scope.cancel()


async def firewall_faults(forwarder: Forwarder, tables: ForwardingTables) -> Faults:
    """The chains of other programs that keep refusing the packets or DNS queries of tasks.

    Closed ports between the nodes are left to the probes of other nodes.
    """
    kinds = {TrafficKind.NAMES} if tables.tasks else set()
    if len(tables.peers) > 1 and tables.tasks:
        kinds |= {TrafficKind.TASKS, TrafficKind.ENCRYPTED}
    chains: set[str] = set()
    # An nft that fails is a fault of its own.
    with trio.move_on_after(BACK_WITHIN), suppress(ForwardingFailed):
        while kinds:
            blocks, _ = await forwarder.firewall_blocks()
            chains = {block.chain for block in blocks if block.traffic in kinds}
            if not chains:
                break
            await trio.sleep(CHECK_INTERVAL)
    of_engine = {chain for chain in chains if ENGINE_TABLE in chain}
    return {
        Fault.CLOSED_BY_ENGINE: _refused_by(of_engine),
        Fault.CLOSED_BY_FIREWALL: _refused_by(chains - of_engine),
    }


def _refused_by(chains: set[str]) -> str:
    return f"packets of tasks are refused by {'; '.join(sorted(chains))}" if chains else ""


def session_problem(disconnected_for: float) -> str:
    """A warning if this node has had no leader for a while, and so gets no updates; else ""."""
    if disconnected_for < SESSION_GRACE:
        return ""
    return (
        "this node's names and rules may be out of date, because it reaches no leader; "
        "sudo swarmlet doctor on it says why"
    )


def _unneeded_traffic(tables: ForwardingTables) -> set[TrafficKind]:
    """The kinds of traffic that need no open port, because this node uses tunnels instead."""
    own_peer = tables.own_peer
    if own_peer and own_peer.behind_nat:
        return {TrafficKind.VXLAN, TrafficKind.CONTROL, TrafficKind.WIREGUARD}
    return {TrafficKind.VXLAN} if own_peer and own_peer.encryption is Encryption.ON else set()


async def _lasting_differences(forwarder: Forwarder) -> list[str]:
    differences = await forwarder.find_drift()
    for _ in range(CHECK_ROUNDS - 1):
        if not differences:
            break
        await trio.sleep(CHECK_INTERVAL)
        rechecked = set(await forwarder.find_drift())
        differences = [difference for difference in differences if difference in rechecked]
    return differences
