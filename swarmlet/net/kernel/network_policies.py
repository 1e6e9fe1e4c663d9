"""Ends the connections that a changed policy forbids, also if both of their ends are idle.

The rules reset a forbidden connection at its next packet. A probe makes each end send one.
"""

import socket
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any

import msgspec
import trio

from swarmlet.model.forwarding import RefusalCount
from swarmlet.model.network_policies.decision import Party, PartyKind, PolicySide, decide
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import (
    ConnectionTuple,
    Flow,
    conntrack_socket,
    delete_flows,
    dump_flows,
    flow_tuples,
    is_open_or_reset,
)
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.kernel.stale_flows import probe_clients
from swarmlet.net.plan.constants import PROTOCOL_NUMBERS
from swarmlet.net.plan.network_policies.chains import COUNTER_PREFIX, counter_name
from swarmlet.net.plan.network_policies.plan import owners
from swarmlet.net.plan.planner import ForwardingPlan
from swarmlet.runtime.checkpoints import paced
from swarmlet.runtime.pacing import compute


async def end_forbidden(commands: CommandRunner, old: ForwardingPlan, new: ForwardingPlan) -> None:
    """End what the new plan's policies forbid, if these changed. Raises ForwardingFailed."""
    if new.policies is None or (old.policies and old.policies.chains is new.policies.chains):
        return
    services, members = new.tables.services, new.policies.members
    before = {s.id: s.policy for s in old.policies.inputs.services} if old.policies else {}
    changed = [s.id for s in services.values() if s.policy and s.policy != before.get(s.id)]
    if not changed:
        return
    local = {
        address: Party(PartyKind.CONTAINER, member.name, service.policy if service else None)
        for ident, member in members.items()
        for service in (services.get(ident),)
        for address in member.local
    }
    concerned = {address for ident in changed for address in members[ident].addresses}
    ports = {
        port.published
        for ident in changed
        for port in (*services[ident].ports, *services[ident].host_ports)
    }
    protocols = {number: name for name, number in PROTOCOL_NUMBERS.items()}

    def is_forbidden(flow: Flow) -> bool:
        if not flow.redirected or flow.client not in local or flow.reply_address not in local:
            return False
        verdict = decide(local[flow.client], local[flow.reply_address])
        return not verdict.allows(protocols.get(flow.protocol, ""), flow.reply_port)

    ends = await trio.to_thread.run_sync(
        _open_ends, concerned, ports, set(local), limiter=commands.reading
    )
    if new.host.bridge_nf:
        # The kernel would reset a connection that is redirected inside a bridge from the wrong
        # address. Without its entry, the next packet is refused before it is redirected.
        await delete_flows(commands, is_forbidden)
    await probe_clients(commands, ends)


def _open_ends(addresses: set[str], ports: set[int], local: set[str]) -> list[ConnectionTuple]:
    """The clients and local servers of the TCP connections of these addresses and ports."""
    ends: list[ConnectionTuple] = []
    with conntrack_socket() as sock:
        for entry in filter(is_open_or_reset, dump_flows(sock)):
            request, reply = flow_tuples(entry)
            client, server = socket.inet_ntoa(request.client), socket.inet_ntoa(reply.client)
            if client in addresses or server in addresses or request.server_port in ports:
                ends += (request, reply) if server in local else (request,)
    return ends


# --- refusals -------------------------------------------------------------------------------------


#: Counts by the name of their chain, the peer and the port. The peer "" has all other refusals.
RefusalTotals = Counter[tuple[str, str, str]]


async def read_totals(nft: Nft, plan: ForwardingPlan, earlier: RefusalTotals) -> RefusalTotals:
    """The kernel's counts plus those of tables that were replaced. Raises ForwardingFailed."""
    assert plan.policies
    names, peers = plan.policies.chains.chains, owners(plan.policies.members)
    totals = Counter({key: count for key, count in earlier.items() if key[0] in names})
    for table in (table for key, table in plan.rules.items() if key != "bridge"):
        if listing := await nft.list_json(f"table {table.ref}"):
            totals.update(await compute(partial(_parse, listing, peers), is_long=True))
    return totals


def _parse(listing: bytes, peers: dict[str, str]) -> RefusalTotals:
    totals: RefusalTotals = Counter()
    for text in paced(msgspec.json.decode(listing, type=dict[str, list[msgspec.Raw]])["nftables"]):
        if COUNTER_PREFIX.encode() not in bytes(text):
            continue
        match msgspec.json.decode(text):
            case {"rule": {"chain": chain, "expr": [*_, {"counter": {"packets": count}}]}}:
                totals[chain, "", ""] += count
            case {"set": {"name": name, "elem": elements}}:
                for address, port, count in _samples(elements):
                    totals[name, peers.get(address, address), port] += count
                    totals[name, "", ""] -= count
            case _:
                pass
    return totals


def _samples(elements: list[Any]) -> Iterator[tuple[str, str, int]]:
    for element in elements:
        address, protocol, port = element["elem"]["val"]["concat"]
        count = element["elem"]["counter"]["packets"]
        yield address, f"{port}/{protocol}".removesuffix("/tcp"), count


def of_service(totals: RefusalTotals, plan: ForwardingPlan, service_id: str) -> list[RefusalCount]:
    """The counts of a service's present policy."""
    service = plan.tables.services.get(service_id)
    sides = {counter_name(service, side): side for side in PolicySide} if service else {}
    return [
        RefusalCount(sides[name].value, peer, port, count)
        for (name, peer, port), count in totals.items()
        if name in sides and count > 0
    ]
