"""Checks whether a host name reaches this cluster's proxies, as a CA's validation does."""

import errno
import ipaddress
import socket
from typing import Final

import trio

from swarmlet.errors import first_of
from swarmlet.features import http_client
from swarmlet.rpc.channel import ConnectionLost

HTTP_PORT = 80
#: Seconds for the lookup of a name, and for the request to one address.
TIMEOUT: Final = 3.0

_MAX_ADDRESSES: Final = 8
_MAX_REPLY: Final = 16 * 1024
_TOKEN: Final = "swarmlet-checks-where-this-name-points"  # noqa: S105 - no password


async def misdirection(host: str, thumbprint: str) -> str:
    """Why a challenge for ``host`` would not reach a proxy, seen from this node; else ""."""
    addresses = await resolve(host)
    if not addresses:
        return f"the leader finds no address for {host}"
    problems: dict[str, str] = {}

    async def check(address: str) -> None:
        problems[address] = await _request_challenge(address, host, thumbprint)

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(check, address)
    failed = (address for address in addresses if problems[address])
    return next((f"{host} points to {address}, {problems[address]}" for address in failed), "")


async def resolve(host: str) -> list[str]:
    """The first addresses of a name, sorted; empty if the lookup fails."""
    with trio.move_on_after(TIMEOUT):
        try:
            found = await trio.socket.getaddrinfo(f"{host}.", HTTP_PORT, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            return []
        return sorted({str(entry[4][0]) for entry in found})[:_MAX_ADDRESSES]
    return []


async def _request_challenge(address: str, host: str, thumbprint: str) -> str:
    if ipaddress.ip_address(address).is_link_local:  # such as a cloud's metadata service
        return "which no CA can reach"
    server = f"[{address}]" if ":" in address else address
    url = f"http://{server}:{HTTP_PORT}/.well-known/acme-challenge/{_TOKEN}"
    reply = None
    with trio.move_on_after(TIMEOUT):
        try:
            async with http_client.request("GET", url, peer=host, headers={"Host": host}) as reply:
                await reply.read_body(_MAX_REPLY)
        except ConnectionLost as error:
            if ":" in address and _has_no_route(error):
                return ""  # this node has no IPv6, so it cannot judge the address
    if reply is None:
        return "where port 80 does not answer the leader"
    return "" if f"{_TOKEN}.{thumbprint}".encode() in reply.body else "where another server answers"


def _has_no_route(error: ConnectionLost) -> bool:
    attempts = error.__cause__ and error.__cause__.__cause__  # trio's error has one per address
    reason = first_of(attempts, OSError) if isinstance(attempts, ExceptionGroup) else None
    return reason is not None and reason.errno == errno.ENETUNREACH
