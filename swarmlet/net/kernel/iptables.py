"""Keeps an accept rule in each iptables chain that would drop swarmlet's traffic.

In FORWARD, connections within the cluster are accepted before the jump to DOCKER-USER, and those
from outside right after it. No rule of ours is in DOCKER-USER, where a RETURN could skip it.
"""

import re
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from swarmlet.errors import ForwardingFailed
from swarmlet.model.networks import LANE_POOL, NODE_ADDRESSES
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.constants import (
    ACCEPTED,
    BEFORE_ENGINE_CHAIN,
    BRIDGE_PREFIX,
    ENGINE_CHAIN,
    EXTERNAL,
    FORWARD_CHAIN,
    INPUT_CHAIN,
    ISOLATION_CHAIN,
    PUBLISHED,
    RAW_CHAIN,
    TAILSCALE_CHAIN,
    TUNNEL_INPUT,
)


class _Rule(NamedTuple):
    """One of our rules, in the syntax of ``iptables -S``."""

    chain: str
    text: str

    @property
    def line(self) -> str:
        return f"-A {_name(self.chain)} {self.text}"


_ACCEPT: Final = f"-m connmark --mark {ACCEPTED:#x}/{ACCEPTED:#x} -j ACCEPT"

#: Our rules by their places.
_RULES: Final = {
    FORWARD_CHAIN: _Rule(FORWARD_CHAIN, _ACCEPT),
    BEFORE_ENGINE_CHAIN: _Rule(
        FORWARD_CHAIN,
        f"-m connmark --mark {ACCEPTED:#x}/{ACCEPTED | PUBLISHED | EXTERNAL:#x} -j ACCEPT",
    ),
    ISOLATION_CHAIN: _Rule(ISOLATION_CHAIN, _ACCEPT),
    # Never planned: versions up to 0.2 left it there.
    ENGINE_CHAIN: _Rule(ENGINE_CHAIN, _ACCEPT),
    INPUT_CHAIN: _Rule(INPUT_CHAIN, _ACCEPT),
    # VXLAN inside tunnels has no connection to mark. Our own table drops all else from there.
    TUNNEL_INPUT: _Rule(INPUT_CHAIN, f"-d {LANE_POOL} -i swlw+ -p udp -j ACCEPT"),
    TAILSCALE_CHAIN: _Rule(TAILSCALE_CHAIN, f"-s {NODE_ADDRESSES} -i swl+ -j RETURN"),
    # Packets are not tracked yet in table raw, so this matches all our devices for other nodes.
    RAW_CHAIN: _Rule(RAW_CHAIN, "-i swl+ -j ACCEPT"),
}

#: Chains that are read only if another one calls them.
_CALLED_BY: Final = {ISOLATION_CHAIN: FORWARD_CHAIN, TAILSCALE_CHAIN: INPUT_CHAIN}

_ENGINE_JUMP: Final = f"-A {FORWARD_CHAIN} -j {ENGINE_CHAIN}"

#: Matches a jump to any chain of the engine. Its jump to DOCKER-USER alone proves too little:
#: the engine deletes that one and inserts it again whenever it creates a network.
_ANY_ENGINE_JUMP: Final = re.compile(r" -j DOCKER(-\S+)?$")

#: Matches the engine's rule that drops packets to one of our bridges from other devices.
_CLOSED_BRIDGE: Final = re.compile(rf"! -i {BRIDGE_PREFIX}\S+ -j DROP$")

#: The chain of a rule, and its target.
_JUMP: Final = re.compile(r"^-A (\S+) (?:.* )?-[jg] (\S+)", re.MULTILINE)


class IptablesChains(msgspec.Struct, frozen=True):
    """Which iptables chains have our accept rules, and which may drop our packets."""

    accept: frozenset[str] = frozenset()
    misplaced: frozenset[str] = frozenset()
    accept_chain: str = ""
    guarded: frozenset[str] = frozenset()
    drops_forwarded: bool = False
    #: Whether FORWARD leads to the engine's chains. ``iptables -F`` leaves those, but empty.
    calls_engine: bool = False


async def read_chains(commands: CommandRunner) -> IptablesChains:
    """Read the relevant iptables chains. The result is empty if iptables is missing."""
    rules_by_chain: dict[str, list[str]] = {}
    for chain in (RAW_CHAIN, INPUT_CHAIN, FORWARD_CHAIN, ENGINE_CHAIN, *_CALLED_BY):
        if chain in _CALLED_BY and not _is_called(chain, rules_by_chain):
            continue
        try:
            if rules := await _list_chain(commands, chain):
                rules_by_chain[chain] = rules
        except ForwardingFailed:
            return IptablesChains()
    return evaluate_chains(rules_by_chain)


async def _list_chain(commands: CommandRunner, chain: str) -> list[str]:
    """The lines of ``iptables -S`` for a chain; empty if the chain does not exist."""
    output = await commands.run("iptables", "-w", "-t", _table(chain), "-S", _name(chain))
    return [] if output.status else output.stdout.decode(errors="replace").splitlines()


async def operator_refuses(commands: CommandRunner) -> bool:
    """Whether DOCKER-USER, or a chain that it calls, drops or rejects anything."""
    try:
        output = await commands.run("iptables", "-w", "-S")
    except ForwardingFailed:
        return False
    return can_refuse(ENGINE_CHAIN, output.stdout.decode(errors="replace"))


def can_refuse(chain: str, listing: str) -> bool:
    """Whether a chain leads to DROP or REJECT, by the output of ``iptables -S``."""
    jumps: list[tuple[str, str]] = _JUMP.findall(listing)
    reached = {chain}
    while new := {target for source, target in jumps if source in reached} - reached:
        reached |= new
    return not reached.isdisjoint({"DROP", "REJECT"})


def has_legacy_tables() -> bool:
    """Whether iptables-legacy is in use. The kernel does not announce changes of its tables."""
    try:
        return bool(Path("/proc/net/ip_tables_names").read_bytes())
    except OSError:
        return False


def evaluate_chains(rules_by_chain: dict[str, list[str]]) -> IptablesChains:
    """Find where our rules are, and which chains may drop our packets."""
    installed = {
        place: _is_in_order(place, rules)
        for place, rule in _RULES.items()
        if rule.line in (rules := rules_by_chain.get(rule.chain, []))
    }
    drops = f"-P {FORWARD_CHAIN} DROP" in rules_by_chain.get(FORWARD_CHAIN, ())
    without_engine = FORWARD_CHAIN if drops else ""
    return IptablesChains(
        accept=frozenset(installed),
        misplaced=frozenset(place for place, in_order in installed.items() if not in_order),
        accept_chain=ENGINE_CHAIN if ENGINE_CHAIN in rules_by_chain else without_engine,
        guarded=frozenset(
            chain
            for chain in (INPUT_CHAIN, RAW_CHAIN, *_CALLED_BY)
            if _refuses(chain, rules_by_chain)
        ),
        drops_forwarded=drops,
        calls_engine=any(
            _ANY_ENGINE_JUMP.search(rule) for rule in rules_by_chain.get(FORWARD_CHAIN, ())
        ),
    )


def _is_called(chain: str, rules_by_chain: dict[str, list[str]]) -> bool:
    caller = _CALLED_BY[chain]
    return f"-A {caller} -j {chain}" in rules_by_chain.get(caller, ())


def _is_in_order(place: str, rules: list[str]) -> bool:
    """Whether our rule is at the right position in its chain."""
    rule = _RULES[place]
    if rule.chain != FORWARD_CHAIN or _ENGINE_JUMP not in rules:
        return True
    distance = rules.index(rule.line) - rules.index(_ENGINE_JUMP)
    return distance < 0 if place == BEFORE_ENGINE_CHAIN else distance == 1


def _refuses(chain: str, rules_by_chain: dict[str, list[str]]) -> bool:
    """Whether a chain may drop our packets. In table raw only the engine's rule counts."""
    if chain in _CALLED_BY:
        return _is_called(chain, rules_by_chain)
    rules = rules_by_chain.get(chain, [])
    if chain == RAW_CHAIN:
        return any(_CLOSED_BRIDGE.search(rule) for rule in rules)
    return bool(set(rules) - {rule.line for rule in _RULES.values()} - {f"-P {chain} ACCEPT"})


async def place_rule(commands: CommandRunner, place: str) -> list[str]:
    """Insert our rule, or move it to its place atomically; return the failures."""
    rule = _RULES[place]
    rules = await _list_chain(commands, rule.chain)
    others = [line for line in rules[1:] if line != rule.line]
    position = 1
    if rule.chain == FORWARD_CHAIN and _ENGINE_JUMP in others:
        position += others.index(_ENGINE_JUMP) + (place != BEFORE_ENGINE_CHAIN)
    insertion = f"-I {_name(rule.chain)} {position} {rule.text}"
    return await _commit(commands, rule.chain, [*_deletions(rule, rules), insertion])


async def remove_rule(commands: CommandRunner, place: str) -> list[str]:
    """Delete one of our iptables accept rules; return the failures."""
    rule = _RULES[place]
    deletions = _deletions(rule, await _list_chain(commands, rule.chain))
    return await _commit(commands, rule.chain, deletions) if deletions else []


def _deletions(rule: _Rule, rules: list[str]) -> list[str]:
    return [f"-D {_name(rule.chain)} {rule.text}"] * rules.count(rule.line)


async def _commit(commands: CommandRunner, chain: str, lines: list[str]) -> list[str]:
    script = "\n".join([f"*{_table(chain)}", *lines, "COMMIT", ""])
    output = await commands.run("iptables-restore", "-w", "-n", stdin=script)
    return [f"iptables {lines[-1]}: {output.stderr.decode()}"] if output.status else []


def _table(chain: str) -> str:
    return "raw" if chain == RAW_CHAIN else "filter"


def _name(chain: str) -> str:
    return "PREROUTING" if chain == RAW_CHAIN else chain
