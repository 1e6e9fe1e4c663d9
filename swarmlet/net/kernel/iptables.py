"""Keeps an accept rule in each iptables chain that would drop swarmlet's traffic."""

import re
from pathlib import Path
from typing import Final

import msgspec

from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.constants import (
    ACCEPT_CHAINS,
    ACCEPTED,
    BRIDGE_PREFIX,
    ENGINE_CHAIN,
    INPUT_CHAIN,
    RAW_CHAIN,
)

_ACCEPT: Final = f"-m connmark --mark {ACCEPTED:#x}/{ACCEPTED:#x} -j ACCEPT"

#: In table raw packets have no connection yet. These are all devices that bring them from nodes.
_ACCEPT_RAW: Final = "-i swl+ -j ACCEPT"

#: A rule of the engine that drops what comes to one of our bridges from elsewhere.
_CLOSED_BRIDGE: Final = re.compile(rf"! -i {BRIDGE_PREFIX}\S+ -j DROP$")


class IptablesChains(msgspec.Struct, frozen=True):
    """The chains that hold our rule, and what there is to know of them.

    See :class:`HostNetworkFacts`.
    """

    accept: frozenset[str] = frozenset()
    accept_chain: str = ""
    guarded: frozenset[str] = frozenset()


async def read_chains(commands: CommandRunner) -> IptablesChains:
    """Read the chains; none where there is no iptables."""
    rules_by_chain = {}
    for chain in (RAW_CHAIN, INPUT_CHAIN, *ACCEPT_CHAINS):
        try:
            output = await commands.run("iptables", "-w", *_arguments("-S", chain))
        except ForwardingFailed:
            return IptablesChains()
        if output.status == 0:
            rules_by_chain[chain] = output.stdout.decode(errors="replace").splitlines()
    return evaluate_chains(rules_by_chain)


def has_legacy_tables() -> bool:
    """Whether iptables-legacy is in use. The kernel does not announce changes of its tables."""
    try:
        return bool(Path("/proc/net/ip_tables_names").read_bytes())
    except OSError:
        return False


def evaluate_chains(rules_by_chain: dict[str, list[str]]) -> IptablesChains:
    """What the rules of these chains mean for us."""
    installed = {
        chain
        for chain, rules in rules_by_chain.items()
        if f"-A {_name(chain)} {_rule(chain)}" in rules
    }
    return IptablesChains(
        accept=frozenset(installed),
        accept_chain=next(
            (c for c in ACCEPT_CHAINS if c in rules_by_chain and _can_drop(c, rules_by_chain[c])),
            "",
        ),
        guarded=frozenset(
            c for c in (INPUT_CHAIN, RAW_CHAIN) if _refuses(c, rules_by_chain.get(c, []))
        ),
    )


def _can_drop(chain: str, rules: list[str]) -> bool:
    return chain == ENGINE_CHAIN or f"-P {chain} DROP" in rules


def _refuses(chain: str, rules: list[str]) -> bool:
    """Whether a chain may refuse packets. Table raw has rules of many kinds."""
    if chain == RAW_CHAIN:
        return any(_CLOSED_BRIDGE.search(rule) for rule in rules)
    return bool(set(rules) - {f"-A {chain} {_rule(chain)}", f"-P {chain} ACCEPT"})


async def change_accept_rule(commands: CommandRunner, action: str, chain: str) -> list[str]:
    """Insert our rule (``-I``) or delete it (``-D``); returns what failed."""
    words = [*_arguments(action, chain), *_rule(chain).split()]
    output = await commands.run("iptables", "-w", *words)
    return [f"iptables {' '.join(words)}: {output.stderr.decode()}"] if output.status else []


def _arguments(action: str, chain: str) -> list[str]:
    table = ["-t", "raw"] if chain == RAW_CHAIN else []
    return [*table, action, _name(chain)]


def _name(chain: str) -> str:
    return chain.rpartition(" ")[2]


def _rule(chain: str) -> str:
    return _ACCEPT_RAW if chain == RAW_CHAIN else _ACCEPT
