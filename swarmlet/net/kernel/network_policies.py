"""Enforces network policies on idle connections and after a flush of nftables; reads refusals."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec
import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.model.forwarding import RefusalCount
from swarmlet.model.network_policies.decision import PolicySide
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import (
    ConnectionTuple,
    TrackedConnection,
    delete_flows,
    open_connections,
)
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.kernel.stale_flows import probe_clients
from swarmlet.net.plan.constants import JUDGED, REFUSED, VNI
from swarmlet.net.plan.network_policies.chains import COUNTER_PREFIX, counter_name
from swarmlet.net.plan.network_policies.plan import owners
from swarmlet.net.plan.nft_names import planned_name
from swarmlet.net.plan.planner import ForwardingPlan
from swarmlet.runtime import log
from swarmlet.runtime.checkpoints import paced
from swarmlet.runtime.pacing import compute

#: Seconds between the rounds of probes. By then the other end's node should have the policy too.
_ROUND: Final = 1.0


async def concerned_ends(
    commands: CommandRunner, old: ForwardingPlan, new: ForwardingPlan
) -> list[ConnectionTuple]:
    """The TCP endpoints of connections that a policy change may forbid. Raises ForwardingFailed."""
    if new.policies is None or (old.policies and old.policies.chains is new.policies.chains):
        return []
    members = new.policies.members
    before = {s.id: s.policy for s in old.policies.inputs.services} if old.policies else {}
    changed = [s for s in new.policies.inputs.services if s.policy not in {None, before.get(s.id)}]
    if not changed:
        return []
    if any(service.policy and service.policy.destinations is not None for service in changed):
        changed = [*new.policies.inputs.services]  # a client behind a published port is unknown
    local = {address for member in members.values() for address in member.local}
    concerned = {address for service in changed for address in members[service.id].addresses}
    ports = {port.published for s in changed for port in (*s.all_ports, *s.host_ports)}

    def is_concerned(each: TrackedConnection) -> bool:
        has_member = each.client in concerned or each.server in concerned
        return has_member or each.request.server_port in ports

    connections = await open_connections(commands, is_concerned)
    servers = [each.reply for each in connections if each.server in local]
    return [each.request for each in connections] + servers


async def end_forbidden(commands: CommandRunner, ends: list[ConnectionTuple]) -> None:
    """Probe these TCP endpoints, so that the rules see a packet and reset forbidden connections."""
    for _ in range(2):
        await probe_clients(commands, ends)
        await trio.sleep(_ROUND)
    # With bridge-nf-call-iptables, the reset of a redirected connection comes from the task's
    # address, which its client does not know. Without the entry, it is not redirected.
    with suppress(ForwardingFailed):
        await delete_flows(commands, lambda flow: bool(flow.mark & REFUSED))
    await probe_clients(commands, ends)


# --- seals ----------------------------------------------------------------------------------------

#: Classic BPF for tc. It passes the host's ARP, packets with the mark JUDGED, and TCP resets, which
#: the kernel may send past all hooks. It drops a packet for 2, and tries further filters for -1.
_SEAL: Final = (
    f"14,32 0 0 {0xFFFF_F014},69 11 0 {JUDGED},"  # the mark
    f"40 0 0 12,21 6 0 {0x806},21 0 7 {0x800},"  # the frame's type
    "48 0 0 23,21 0 5 6,177 0 0 14,80 0 0 27,69 3 2 4,"  # the protocol, and TCP's flags
    f"32 0 0 {0xFFFF_F004},21 1 0 0,"  # ARP: a frame from another port has a packet type above 0
    f"6 0 0 2,6 0 0 {0xFFFF_FFFF}"
)
_FILTER: Final = f"egress pref {VNI}"
_TC: Final = ("tc", "-force", "-batch", "-")

#: A port gets its filter only if it has got the qdisc. Another program's ``ingress`` qdisc would
#: take the filter, and drop what the container sends.
_SEAL_COMMANDS: Final = (
    "qdisc replace dev {} clsact\n",
    f'filter replace dev {{}} {_FILTER} handle 1 bpf direct-action bytecode "{_SEAL}"\n',
)


async def seal(commands: CommandRunner, old: ForwardingPlan | None, new: ForwardingPlan) -> str:
    """Add a tc filter to new bridge ports that blocks their traffic after ``nft flush ruleset``.

    Returns a failure's message, or "". After a failure ``old`` is None, so all ports are retried.
    """
    sealed = {port.number for port in old.host.ports.values()} if old and old.policies else set()
    ports = [name for name, port in new.host.ports.items() if port.number not in sealed]
    errors = dict[str, str]()
    for command in _SEAL_COMMANDS if new.policies else ():
        errors |= await _run_for_ports(commands, command, [p for p in ports if p not in errors])
    for port, error in errors.items():
        if "Cannot find device" not in error:  # a container has ended meanwhile
            if old:
                log.warning("forwarding-not-sealed", reason=f"{port}: {error}")
            return f"a flush of the firewall would suspend network policies: tc on {port}: {error}"
    return ""


async def _run_for_ports(commands: CommandRunner, command: str, ports: list[str]) -> dict[str, str]:
    """Run a command of tc for each port, and return the errors by port."""
    if not ports:
        return {}
    try:
        output = await commands.run(*_TC, stdin="".join(map(command.format, ports)))
    except ForwardingFailed as exc:
        return dict.fromkeys(ports, exc.message)
    text = " ".join(output.stderr.decode(errors="replace").split())
    failed = re.findall(r"(.*?) ?Command failed -:(\d+) ?", text)
    errors = {ports[int(line) - 1]: reason for reason, line in failed}
    return errors or dict.fromkeys(ports if output.status else (), text)


async def unseal(commands: CommandRunner, ports: Iterable[str]) -> None:
    await _run_for_ports(commands, f"filter del dev {{}} {_FILTER}\n", list(ports))


# --- refusals -------------------------------------------------------------------------------------


#: Counts by the name of their chain, the peer and the port. The peer "" has all other refusals.
RefusalTotals = Counter[tuple[str, str, str]]


async def read_totals(nft: Nft, plan: ForwardingPlan, earlier: RefusalTotals) -> RefusalTotals:
    """The kernel's counts plus those of tables that were replaced. Raises ForwardingFailed."""
    assert plan.policies
    names, peers = plan.policies.chains.chains, owners(plan.policies.members)
    totals = Counter({key: count for key, count in earlier.items() if key[0] in names})
    for table in (table for key, table in plan.rules.items() if key in {"ip", "ip6"}):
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
                totals[planned_name(chain), "", ""] += count
            case {"set": {"name": name, "elem": elements}}:
                for address, port, count in _samples(elements):
                    totals[planned_name(name), peers.get(address, address), port] += count
                    totals[planned_name(name), "", ""] -= count
            case _:
                pass
    return totals


def _samples(elements: list[Any]) -> Iterator[tuple[str, str, int]]:
    for element in elements:
        address, protocol, port = element["elem"]["val"]["concat"]
        count = element["elem"]["counter"]["packets"]
        yield address, f"{port}/{protocol}".removesuffix("/tcp"), count


def of_service(totals: RefusalTotals, plan: ForwardingPlan, service_id: str) -> list[RefusalCount]:
    """The refusal counts of a service's current network policy."""
    service = plan.tables.services.get(service_id)
    sides = {counter_name(service, side): side for side in PolicySide} if service else {}
    return [
        RefusalCount(sides[name].value, peer, port, count)
        for (name, peer, port), count in totals.items()
        if name in sides and count > 0
    ]
