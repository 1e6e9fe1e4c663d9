"""Network checks for a join: before the cluster stores the node, and once more afterwards.

A machine with only IPv6 is refused when it creates a cluster, too.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities
from swarmlet.model.address_conflicts import blocked_numbers, describe_use
from swarmlet.model.forwarding import ForwardingTables, PeerRecord
from swarmlet.model.paths import GIVE_IPV4, NEEDS_IPV4, is_public, obstacle
from swarmlet.model.since import knows
from swarmlet.model.specs import Role
from swarmlet.model.tunnels import lane_ports
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.node import addresses, transport
from swarmlet.node.state_dir import NodeFile
from swarmlet.rpc.calls import JoinCheckResponse

_NONCE_BYTES: Final = 16

#: The addresses that an older manager gives to its first 255 nodes.
_FIRST_NODES: Final = "100.64.0.0/24"


class Joiner(NamedTuple):
    """A machine that is joining. Its port answers connections with ``nonce``.

    ``no_tunnel`` is why it has no WireGuard, or "". ``has_manager_setting``: it has ``--managers``.
    ``subnets`` are those that the machine itself relies on.
    """

    file: NodeFile
    nonce: bytes = b""
    no_tunnel: str = ""
    has_manager_setting: bool = False
    subnets: tuple[str, ...] = ()


@asynccontextmanager
async def answering(listen_addr: str) -> AsyncIterator[bytes]:
    """Answer each connection to the node's port with new random bytes. Raises InvalidInput."""
    nonce = os.urandom(_NONCE_BYTES)
    listeners = await transport.bind(*addresses.split_host_port(listen_addr))

    async def answer(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.send_all(nonce)

    failure: Exception | None = None
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.serve_listeners, answer, listeners)  # noqa: ASYNC113 - they listen already
            try:
                yield nonce
            except Exception as exc:  # noqa: BLE001 - raised below, outside of an exception group
                failure = exc
            nursery.cancel_scope.cancel()
    finally:
        for listener in listeners:
            listener.socket.close()
    if failure is not None:
        raise failure


def require_reachable(joiner: Joiner, check: JoinCheckResponse, source: str) -> None:
    """Raise FailedPrecondition if a join's dry run shows that the node could not work.

    ``source`` is the local address of the connection to the manager. A worker whose port is merely
    closed may join: its tasks work.
    """
    if check.encrypts and joiner.no_tunnel:
        raise FailedPrecondition(
            "the cluster encrypts all traffic between nodes, and this machine has no WireGuard",
            advice=f"{joiner.no_tunnel}; then join again",
        )
    refuse_ipv6_address(check.addr, joiner.file.data_addr)
    if check.reached:
        return
    host, port = addresses.split_host_port(check.addr)
    failure = f"the manager cannot connect to this machine at {check.addr}"
    is_translated = check.seen_from != source
    if check.reached_at_source:
        raise FailedPrecondition(
            f"{failure}, but it can at {check.seen_from}",
            advice=f"join with --advertise-addr {check.seen_from}",
        )
    if check.role is Role.MANAGER and is_translated:
        raise FailedPrecondition(
            f"{failure}: it is behind NAT ({check.seen_from}), and all nodes must be able to "
            "connect to a manager",
            advice=f"join as a worker; or forward {port}/tcp and the UDP ports of networks to this "
            f"machine, and join with --advertise-addr {check.seen_from}",
        )
    if check.role is Role.MANAGER or not (host == check.seen_from or addresses.has_address(host)):
        raise FailedPrecondition(
            f"{failure}; it sees this machine as {check.seen_from}",
            advice=f"open {port}/tcp to the other nodes, or give the address at which they reach "
            "this machine with --advertise-addr",
        )
    if is_translated and not joiner.file.data_addr and (lack := _lack_behind_nat(joiner, check)):
        raise FailedPrecondition(
            f"{failure}: it is behind NAT and needs a tunnel, but {lack[0]}",
            advice=f"{lack[1]}; or forward {port}/tcp and the UDP ports of networks to this "
            f"machine, and join with --advertise-addr {check.seen_from}",
        )


def require_addresses_spared(joiner: Joiner, log_format: int) -> None:
    """Refuse to join older managers whose nodes may get an address that this machine relies on.

    They do not say which addresses their nodes have, but they always give out the lowest.
    """
    if knows(log_format, capabilities.HOST_ADDRESSES):
        return
    for subnet in joiner.subnets:
        if blocked_numbers([subnet]) & blocked_numbers([_FIRST_NODES]):
            raise FailedPrecondition(
                f"{describe_use(subnet)}, and a manager with an older release of swarmlet may "
                "give such an address to a node",
                advice="upgrade swarmlet on all managers, and join again",
            )


def _lack_behind_nat(joiner: Joiner, check: JoinCheckResponse) -> tuple[str, str] | None:
    """Why a worker behind NAT cannot use tunnels, and the remedy; None if it can."""
    if joiner.no_tunnel:
        return "it has no WireGuard", joiner.no_tunnel
    if not knows(check.format, capabilities.NODES_BEHIND_NAT):
        return "a manager runs an older release of swarmlet", "upgrade all managers"
    if not addresses.is_wildcard(addresses.split_host_port(joiner.file.listen_addr)[0]):
        return "it listens at one address only", "leave out --listen-addr"
    return None


def data_path_failure(
    tables: ForwardingTables, manager: PeerRecord, file: NodeFile
) -> FailedPrecondition | None:
    """The join error for a worker that cannot reach a manager over the overlay network.

    None if its addresses are plausible: then a firewall is at fault, which can be opened later.
    """
    local = tables.own_peer
    if local is None:
        return None
    if local.behind_nat:
        ports = " and ".join(f"{port}/udp" for port in lane_ports(tables.data_port))
        router = "ROUTER" if addresses.has_address(local.addr) else local.addr
        forward = f"or forward this machine's ports, and join with --advertise-addr {router}"
        if reason := obstacle(local, manager):
            return FailedPrecondition(
                f"this machine is behind NAT and cannot reach {manager.hostname} at "
                f"{manager.addr}: {reason}",
                advice=f"sudo swarmlet doctor on {manager.hostname} names what to install; "
                + forward,
            )
        return FailedPrecondition(
            f"this machine is behind NAT, and its tunnel to {manager.hostname} at "
            f"{manager.addr} gets no answer",
            advice=f"open {ports} on the other nodes; {forward}",
        )
    if file.data_addr and is_public(manager.addr) and not is_public(local.addr):
        return FailedPrecondition(
            f"packets of networks do not pass between {local.addr}, a private address of this "
            f"machine, and {manager.addr}, the public one of {manager.hostname}",
            advice="leave out --data-path-addr, and give this machine's public address with "
            f"--advertise-addr; if both addresses are right, "
            f"open {tables.data_port}/udp between them",
        )
    source = addresses.source_address(manager.addr)
    if source == local.addr or not (file.data_addr or addresses.has_address(local.addr)):
        return None
    option = "--data-path-addr" if file.data_addr else "--advertise-addr"
    return FailedPrecondition(
        f"packets of networks do not pass between {local.addr}, the address of this machine, and "
        f"{manager.addr}, that of {manager.hostname}",
        advice=f"join with {option} {source or 'ADDRESS'}; or give {manager.hostname} an address "
        f"in the network of {local.addr} with its --advertise-addr; if both addresses are right, "
        f"open {tables.data_port}/udp between them",
    )


async def refuse_ipv6_only_machine(advertised: str) -> None:
    """Raise FailedPrecondition if this machine has IPv6 addresses and none of IPv4.

    ``advertised`` is the address that it is told to advertise, or "".
    """
    host = addresses.split_host_port(advertised)[0]
    if addresses.has_default_route() if not host else host.replace(".", "").isdigit():
        return
    commands = CommandRunner()
    if await addresses.list_interfaces(commands, version=4):
        return
    if await addresses.list_interfaces(commands, version=6):
        raise FailedPrecondition(
            f"this machine has only IPv6 addresses, but {NEEDS_IPV4}", advice=GIVE_IPV4
        )


def refuse_ipv6_address(addr: str, data_addr: str) -> None:
    """Raise FailedPrecondition if other nodes would send packets of networks to an IPv6 address."""
    host = addresses.split_host_port(addr)[0]
    if ":" in host and not data_addr:
        raise FailedPrecondition(
            f"this machine would join with the IPv6 address {host}, but {NEEDS_IPV4}",
            advice="name an IPv4 address of this machine with --advertise-addr or --data-path-addr",
        )
