"""Ends the connections that a changed policy forbids, also if both of their ends are idle.

The rules reset a forbidden connection at its next packet. A probe makes each end send one.
"""

import socket

import trio

from swarmlet.model.policy_decision import Party, PartyKind, decide
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import (
    Flow,
    conntrack_socket,
    delete_flows,
    dump_flows,
    is_open_or_reset,
    original_tuple,
    reply_tuple,
)
from swarmlet.net.kernel.stale_flows import ConnectionTuple, probe_clients
from swarmlet.net.plan.constants import PROTOCOL_NUMBERS
from swarmlet.net.plan.planner import ForwardingPlan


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
            request, reply = (ConnectionTuple(*f(entry)) for f in (original_tuple, reply_tuple))
            client, server = socket.inet_ntoa(request.client), socket.inet_ntoa(reply.client)
            if client in addresses or server in addresses or request.server_port in ports:
                ends += (request, reply) if server in local else (request,)
    return ends
