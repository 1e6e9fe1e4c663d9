"""A model of the kernel that executes the commands of :mod:`swarmlet.net.plan.links`."""

from msgspec.structs import replace
from swarmlet.net.plan.links import (
    LinkChanges,
    LinkState,
    OnDevice,
    RouteCommand,
    RuleMatch,
    TunnelChange,
    Vxlan,
    without_device,
)


class KernelModel:
    """A mutable link state that executes commands one by one."""

    def __init__(self, links: LinkState) -> None:
        self.devices, self.tunnels = dict(links.devices), dict(links.tunnels)
        self.addresses, self.hairpin = set(links.addresses), set(links.hairpin)
        self.routes, self.rules = dict(links.routes), dict(links.rules)
        self.neighbours, self.fdb = dict(links.neighbours), dict(links.fdb)
        self.sysctls = dict(links.sysctls)

    def links(self) -> LinkState:
        return LinkState(
            devices=self.devices,
            tunnels=self.tunnels,
            addresses=frozenset(self.addresses),
            fdb=self.fdb,
            neighbours=self.neighbours,
            rules=self.rules,
            routes=self.routes,
            sysctls=self.sysctls,
            hairpin=frozenset(self.hairpin),
        )

    def remove_device(self, device: str) -> None:
        left = without_device(self.links(), device)
        self.addresses, self.fdb = set(left.addresses), left.fdb
        self.neighbours, self.routes, self.sysctls = left.neighbours, left.routes, left.sysctls

    def link(self, verb: str, *words: str) -> None:
        match (verb, *words):
            case ("add", name, "address", mac, "mtu", mtu, "type", "vxlan", *rest):
                assert name not in self.devices, "two devices"
                options = dict(zip(rest[::2], rest[1::2], strict=False))
                local = rest[rest.index("local") + 1] if "local" in rest else ""
                vni, port = int(options["id"]), int(options["dstport"])
                self.devices[name] = Vxlan(vni, port, local, mac, int(mtu), up=False)
            case ("set", name, "up"):
                self.devices[name] = replace(self.devices[name], up=True)
            case ("set", name, "mtu", mtu, "up"):
                self.devices[name] = replace(self.devices[name], mtu=int(mtu), up=True)
            case ("set", port_, "type", "bridge_slave", "hairpin", "on"):
                self.hairpin.add(port_)
            case ("del", name):
                del self.devices[name]
                self.remove_device(name)
            case _:
                raise AssertionError(words)

    def tunnel(self, change: TunnelChange) -> None:
        assert change.exists == (change.name in self.tunnels)
        if change.recreate:
            self.remove_device(change.name)
            self.tunnels[change.name] = replace(change.wanted, peers={})
        peers = dict(self.tunnels[change.name].peers)
        for key in change.gone:
            del peers[key]
        updated = replace(self.tunnels[change.name], mtu=change.wanted.mtu, up=True)
        self.tunnels[change.name] = replace(updated, peers=peers | change.peers)

    def address(self, verb: str, *words: str) -> None:
        change = self.addresses.add if verb == "replace" else self.addresses.remove
        change(OnDevice(words[0], words[2]))

    def neigh(self, verb: str, address: str, *words: str) -> None:
        key = OnDevice(address, words[words.index("dev") + 1])
        if verb == "del":
            del self.neighbours[key]
        else:
            self.neighbours[key] = words[words.index("lladdr") + 1]

    def route(self, command: RouteCommand) -> None:
        if command.next_hop is None:
            del self.routes[command.destination]
            return
        assert command.next_hop.device in {"", *self.devices, *self.tunnels}, "no such device"
        self.routes[command.destination] = command.next_hop

    def rule(self, verb: str, _: str, pref: str, *words: str) -> None:
        assert words[-2:] == ("protocol", "94"), "somebody else's rule"
        body = words[:-2]
        selector = 2 if body[0] in {"fwmark", "to"} else 0
        key, to = RuleMatch(int(pref), " ".join(body[:selector])), " ".join(body[selector:])
        if verb == "del":
            assert self.rules.pop(key) == to
            return
        assert key not in self.rules, "a rule twice"
        assert "goto" not in to or RuleMatch(int(to.split()[1])) in self.rules, "a rule to nowhere"
        self.rules[key] = to

    def bridge(self, verb: str, mac: str, *words: str) -> None:
        key = OnDevice(mac, words[words.index("dev") + 1])
        if verb == "del":
            del self.fdb[key]
        else:
            self.fdb[key] = words[words.index("dst") + 1]


def apply_changes(links: LinkState, changes: LinkChanges) -> LinkState:
    """The link state after these changes."""
    model = KernelModel(links)
    for tunnel in changes.tunnels:
        model.tunnel(tunnel)
    for lines in (changes.ip, changes.bridge, changes.removals):
        for line in lines:
            if isinstance(line, RouteCommand):
                model.route(line)
                continue
            noun, verb, *words = str(line).split()
            getattr(model, "bridge" if noun == "fdb" else noun)(verb, *words)
    for name in changes.gone_tunnels:
        del model.tunnels[name]
        model.remove_device(name)
    return replace(
        model.links(),
        sysctls=model.sysctls | changes.sysctls,
        accept=(links.accept | set(changes.accept)) - set(changes.no_accept),
    )
