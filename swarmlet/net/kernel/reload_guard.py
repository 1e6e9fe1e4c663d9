"""Keeps the host from refusing clients while swarmlet's tables are replaced.

The kernel replaces tables in one transaction, but a packet that is under way then finds the old
maps empty, and new sets of ranges fill a moment later. That packet would be refused. If the refusal
is dropped, its client repeats the packet after a second, and meets the new rules.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel.commands import TIMEOUT
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.plan.constants import TABLE
from swarmlet.net.plan.nft_names import kernel_name
from swarmlet.net.plan.ruleset import NftTable, delete_script

GUARD_TABLE: Final = NftTable("ip", f"{TABLE}_reload")

_GUARDED: Final = kernel_name("guarded")

#: The elements expire, or a daemon that dies halfway would leave a host that refuses nobody.
#: Only the reset that answers a connection's first packet has the sequence number 0.
GUARD_SCRIPT: Final = f"""{delete_script([GUARD_TABLE])}
table {GUARD_TABLE.ref} {{
set {_GUARDED} {{
type inet_proto; flags timeout; elements = {{ tcp timeout 10s, icmp timeout 10s }};
}}
chain {kernel_name("refusals")} {{
type filter hook output priority 5; policy accept;
meta l4proto != @{_GUARDED} accept
tcp flags & rst != 0 tcp sequence 0 drop
icmp type destination-unreachable icmp code admin-prohibited drop
}}
}}
"""


@asynccontextmanager
async def refusals_dropped(nft: Nft) -> AsyncIterator[None]:
    """Drop the packets by which the host refuses connections, while the block runs.

    If the kernel cannot do that, the block runs anyway.
    """
    with suppress(ForwardingFailed):
        await nft.run(GUARD_SCRIPT)
    try:
        yield
    finally:
        with trio.move_on_after(TIMEOUT, shield=True), suppress(ForwardingFailed):
            await nft.run(delete_script([GUARD_TABLE]))
