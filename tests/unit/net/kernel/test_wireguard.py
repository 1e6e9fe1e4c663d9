"""Reading and changing WireGuard interfaces, with a fake ``wg``."""

import pytest
from msgspec.structs import replace
from swarmlet.net.kernel.commands import CommandOutput, CommandRunner
from swarmlet.net.kernel.wireguard import WireGuard
from swarmlet.net.plan.links import LinkState, Tunnel, TunnelChange, TunnelPeer, diff_links

KEY = "k" * 43 + "="
ANNOUNCED = TunnelPeer("10.0.0.3:4793", "100.64.0.3", 20)
DEVICE = {"ifname": "swlw0", "flags": ["UP"], "mtu": 1420}


class FakeWg(CommandRunner):
    """A fake ``wg`` that has one interface with one peer."""

    def __init__(self) -> None:
        super().__init__()
        self.endpoint = "(none)"
        self.last_change: tuple[str, ...] = ()

    async def run(self, *words: str, stdin: str = "", time_limit: float = 0) -> CommandOutput:
        if words[:2] == ("wg", "set"):
            self.last_change = words
            self.endpoint = words[words.index("endpoint") + 1]
        peer = f"{KEY}\t(none)\t{self.endpoint}\t100.64.0.3/32\t0\t0\t0\t20"
        return CommandOutput(0, f"private\town\t4793\toff\n{peer}\n".encode(), b"")


async def test_the_changed_endpoint_of_a_roaming_peer_is_not_drift():
    """WireGuard replies to the packets' source. The announced address may be unreachable."""
    wg = FakeWg()
    wireguard = WireGuard(wg)
    wanted = Tunnel("own", 4793, 1420, peers={KEY: ANNOUNCED})

    async def differences(wanted: Tunnel) -> list[TunnelChange]:
        actual = LinkState(tunnels=await wireguard.read_tunnels([DEVICE]))
        return diff_links(actual, LinkState(tunnels={"swlw0": wanted})).tunnels

    (first,) = await differences(wanted)
    await wireguard.configure(first, "private")
    assert await differences(wanted) == []
    wg.endpoint = "203.0.113.9:61000"
    assert await differences(wanted) == []
    # A newly announced address does replace the endpoint.
    moved = Tunnel("own", 4793, 1420, peers={KEY: TunnelPeer("10.0.0.13:4793", "100.64.0.3", 20)})
    (second,) = await differences(moved)
    await wireguard.configure(second, "private")
    assert wg.endpoint == "10.0.0.13:4793"
    wg.endpoint = "(none)"
    assert len(await differences(moved)) == 1


@pytest.mark.parametrize(
    ("peer", "sets_address"),
    [
        (replace(ANNOUNCED, keepalive=0), False),
        (replace(ANNOUNCED, endpoint="10.0.0.13:4793"), False),
        (replace(ANNOUNCED, address="100.64.0.4"), True),
    ],
)
async def test_the_address_of_a_peer_is_set_again_only_if_it_changes(peer, sets_address):
    """WireGuard drops the peer's packets while it replaces the address."""
    wg = FakeWg()
    actual = Tunnel("own", 4793, 1420, peers={KEY: ANNOUNCED})
    wanted = replace(actual, peers={KEY: peer})
    changes = diff_links(LinkState(tunnels={"swlw0": actual}), LinkState(tunnels={"swlw0": wanted}))
    await WireGuard(wg).configure(changes.tunnels[0], "private")
    assert KEY in wg.last_change
    assert ("allowed-ips" in wg.last_change) == sets_address
