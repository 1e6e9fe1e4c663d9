"""Policy routing: replies return through the node that their client came in by.

A VPN's rules catch packets whatever their marks, so ours come before those of other programs.
"""

import ipaddress
from collections.abc import Collection, Iterable
from typing import Final

from swarmlet.model.networks import NODE_ADDRESSES
from swarmlet.net.plan.constants import (
    ENCRYPTED,
    ENTRY,
    FIRST_ENCRYPTED_TABLE,
    FIRST_RULE,
    FIRST_TABLE,
    REPLY,
    RULE_PRIORITIES,
)
from swarmlet.net.plan.links import RuleMatch

#: We do not overtake rules below this priority. A rule that is added without a priority goes before
#: the host's first one, and wg-quick needs two free numbers there to keep its order.
_LOWEST_OVERTAKEN: Final = 32


def first_priority(foreign: Iterable[int]) -> int:
    """The priority of our first policy rule, given the priorities of other programs' rules."""
    earlier = (priority - RULE_PRIORITIES for priority in foreign if priority >= _LOWEST_OVERTAKEN)
    return min(FIRST_RULE, min(earlier, default=FIRST_RULE))


def policy_rules(
    first: int, peers: Collection[int], encrypted_peers: Iterable[int], subnets: Iterable[str]
) -> dict[RuleMatch, str]:
    """Our policy rules from priority ``first`` on. Unmarked packets skip the rules for peers."""
    rules = _main_table_rules(first + 4, subnets) if first < FIRST_RULE else {}
    if not peers:
        return rules
    encrypted = REPLY | ENCRYPTED
    rules |= {
        RuleMatch(first, f"fwmark 0/{REPLY:#x}"): f"goto {first + 3}",
        # Encrypted replies must not fall through to the main table.
        RuleMatch(first + 2, f"fwmark {encrypted:#x}/{encrypted:#x}"): "unreachable",
        RuleMatch(first + 3): "nop",
    }
    rules |= {return_path_rule(first, n): f"lookup {FIRST_TABLE + n}" for n in peers}
    return rules | {
        return_path_rule(first, ENCRYPTED | n): f"lookup {FIRST_ENCRYPTED_TABLE + n}"
        for n in encrypted_peers
    }


def return_path_rule(first: int, number: int) -> RuleMatch:
    """The policy rule that matches replies to clients who entered through node ``number``."""
    return RuleMatch(first + 1, f"fwmark {REPLY | number:#x}/{REPLY | ENCRYPTED | ENTRY:#x}")


def _main_table_rules(priority: int, subnets: Iterable[str]) -> dict[RuleMatch, str]:
    """Policy rules that give our routes to tasks and nodes precedence over a VPN's routes."""
    ranges = ipaddress.collapse_addresses(map(ipaddress.IPv4Network, subnets))
    suppressed = {str(block): max(block.prefixlen - 1, 0) for block in ranges}
    # Only routes to single nodes: a tailnet may have other addresses of that range.
    suppressed[NODE_ADDRESSES] = 31
    return {
        RuleMatch(priority, f"to {block}"): f"lookup main suppress_prefixlength {length}"
        for block, length in suppressed.items()
    }
