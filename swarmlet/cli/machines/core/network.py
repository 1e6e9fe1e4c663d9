"""Chooses the addresses by which the machines of a new cluster reach each other."""

from collections.abc import Collection, Mapping, Sequence
from ipaddress import IPv4Network
from typing import Final, NamedTuple

from swarmlet.cli.machines.core.facts import DeviceAddress
from swarmlet.errors import FailedPrecondition
from swarmlet.host.core.checks import firewall_fix
from swarmlet.model.paths import is_public

_USE_PUBLIC: Final = (
    "attach the machines to one private network or VPN, or add --encrypt: they then use public "
    "addresses, through WireGuard"
)


class FailedProbe(NamedTuple):
    """A port such as ``2377/tcp`` at an address, which the machine ``source`` did not reach."""

    source: str
    address: str
    port: str


def candidate_addresses(
    addresses: Mapping[str, Sequence[DeviceAddress]], network: str, *, allows_public: bool
) -> dict[str, list[str]]:
    """Return each machine's usable addresses, best first. Raises FailedPrecondition if it has none.

    ``network`` is a subnet or a device that the user chose, or "".
    """
    candidates: dict[str, list[str]] = {}
    for name, own in addresses.items():
        chosen = [address for address in own if _is_in(address, network)]
        listed = ", ".join(f"{a.ip} ({a.device})" for a in own) or "no IPv4 address"
        if not chosen:
            raise FailedPrecondition(
                f"{name} has no address in {network}: it has {listed}"
                if network
                else f"{name} has no IPv4 address, which networks between nodes need",
                advice="choose another --network" if own else "attach it to an IPv4 network or VPN",
            )
        usable = [address for address in chosen if allows_public or not is_public(address.ip)]
        if not usable:
            raise FailedPrecondition(
                f"the machines have no common private network: {name} has {listed}",
                advice=_USE_PUBLIC,
            )
        usable.sort(key=lambda address: _rank(address, own, addresses.values()))
        candidates[name] = [address.ip for address in usable]
    return candidates


def _is_in(address: DeviceAddress, network: str) -> bool:
    try:
        return address.interface.ip in IPv4Network(network, strict=False)
    except ValueError:
        return network in {"", address.device}


def _rank(
    address: DeviceAddress,
    own: Sequence[DeviceAddress],
    machines: Collection[Sequence[DeviceAddress]],
) -> tuple[bool, bool, int, bool, int]:
    """Return a sort key: private before public, then the subnets that most machines are in."""
    subnet = address.interface.network
    members = sum(any(other.interface.ip in subnet for other in machine) for machine in machines)
    # Some providers add a private address for their own use to the public device.
    is_beside_public = any(is_public(a.ip) for a in own if a.device == address.device)
    is_vpn = address.device.startswith(("tailscale", "wg", "zt", "tun"))
    return is_beside_public, is_public(address.ip), -members, is_vpn, int(address.interface.ip)


def choose_addresses(
    candidates: Mapping[str, Sequence[str]],
    failures: Mapping[str, Sequence[FailedProbe]],
    firewalls: Mapping[str, Sequence[str]],
) -> dict[str, str]:
    """Return each machine's best address that all others reached. Raises FailedPrecondition.

    ``failures`` are the failed probes of each machine's addresses, and ``firewalls`` its own.
    """
    chosen: dict[str, str] = {}
    for name, addresses in candidates.items():
        failed = {ip: [f for f in failures.get(name, ()) if f.address == ip] for ip in addresses}
        best = min(addresses, key=lambda ip: len(failed[ip]))
        if failed[best]:
            closed = sorted({probe.port for probe in failed[best]})
            ports = " and ".join(closed)
            sources = ", ".join(sorted({probe.source for probe in failed[best]}))
            other = "" if is_public(best) else f". If they share no private network, {_USE_PUBLIC}"
            raise FailedPrecondition(
                f"{sources} cannot reach {name} at {best}, {ports}",
                advice=f"open {ports} between the machines, also in the provider's firewall{other}"
                + _own_firewalls_advice(firewalls, closed),
            )
        chosen[name] = best
    return chosen


def _own_firewalls_advice(firewalls: Mapping[str, Sequence[str]], ports: Sequence[str]) -> str:
    """The commands that open ports in each machine's firewall (such as ufw)."""
    machines: dict[str, list[str]] = {}
    for name, own in firewalls.items():
        if own:
            machines.setdefault(", ".join(own), []).append(name)
    return "".join(
        f". For {own} on {', '.join(names)}: {firewall_fix(own, ports)}"
        for own, names in machines.items()
    )
