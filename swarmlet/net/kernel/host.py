"""Reads and changes the links, routes and sysctls of this host.

It uses netlink, the programs ip, bridge and iptables, and the files below /proc/sys.
"""

import contextlib
import errno
import io
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.errors import ForwardingFailed
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.detached import files
from swarmlet.net.kernel import iptables, nft, rtnetlink
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.iptables import IptablesChains
from swarmlet.net.kernel.monitor import InterfaceIndexes
from swarmlet.net.kernel.rtnetlink import UNKNOWN_NAMESPACE
from swarmlet.net.kernel.wireguard import WireGuard
from swarmlet.net.plan.constants import (
    BRIDGE_PREFIX,
    ENGINE_TABLE,
    LANE_DEVICES,
    OUR_DEVICES,
    PROTOCOL,
)
from swarmlet.net.plan.facts import DEFAULT_MTU, BridgePort, HostNetworkFacts
from swarmlet.net.plan.links import (
    Destination,
    LinkChanges,
    LinkCommand,
    LinkState,
    NextHop,
    OnDevice,
    PinMac,
    RuleMatch,
    SetNeighbour,
    Vxlan,
)
from swarmlet.net.plan.routing import MINIMUM_SYSCTLS, first_priority, host_sysctls
from swarmlet.runtime import fallback
from swarmlet.runtime.checkpoints import checkpoint, paced
from swarmlet.runtime.pacing import compute

_SYSCTLS: Final = Path("/proc/sys")

#: Enough for a number. The kernel allocates as much as a read asks for, and while memory is full,
#: a few pages can stop the event loop for seconds.
_SYSCTL_BYTES: Final = 64
_BRIDGE_NF: Final = "net/bridge/bridge-nf-call-iptables"
_FORWARD: Final = "net/ipv4/ip_forward"

#: The file that stores the host's original sysctls.
SAVED_SYSCTLS: Final = "host-settings.json"

#: A marker file: swarmlet has switched IP forwarding on at some time.
_SWITCHED_ON: Final = "switched-forwarding-on"

#: A marker file: the sysctls were first changed by a version that blocks transit traffic.
_MAY_BLOCK_TRANSIT: Final = "may-block-transit"

#: The input of ``ip -batch``. It has no filter that can fail: each line must give one answer.
_SHOW_COMMANDS: Final = (
    f"address show\nroute show table all proto {PROTOCOL}\nrule show\nneigh show nud permanent\n"
)

#: Output (in bytes) and commands that take about 5 ms to parse or format.
_LONG_OUTPUT: Final = 200_000
_MANY_COMMANDS: Final = 2000


class KernelState(msgspec.Struct, frozen=True):
    """The host's network state as read from the kernel: its settings, links and our bridges."""

    facts: HostNetworkFacts
    links: LinkState
    #: Our bridges that exist.
    bridges: frozenset[str]
    indexes: InterfaceIndexes


class BridgeState(msgspec.Struct, frozen=True):
    """The ports of our bridges, those in hairpin mode, and the bridges' MAC addresses."""

    ports: Mapping[str, BridgePort]
    hairpin: frozenset[str]
    gateways: frozenset[str]


#: The error numbers, and the messages of ``ip``, for an object that does not exist.
_MISSING_ERRORS: Final = (errno.ESRCH, errno.ENOENT, errno.ENODEV, errno.ENXIO)
_MISSING_TEXTS: Final = (
    *map(os.strerror, _MISSING_ERRORS),
    "FIB table does not exist",
    "Cannot find device",
    "unknown ifindex",
)


class Kernel:
    """Reads and changes this host's links. ``directory`` stores the original sysctls."""

    def __init__(self, commands: CommandRunner, directory: Path) -> None:
        self._commands = commands
        self.wireguard = WireGuard(commands)
        self._saved_sysctls_path = directory / SAVED_SYSCTLS
        self._switched_on_path = directory / _SWITCHED_ON
        self._may_block_path = directory / _MAY_BLOCK_TRANSIT

    async def read_state(
        self, tables: ForwardingTables, sysctls: Iterable[str] = ()
    ) -> KernelState:
        """Read the host's facts and links, and the sysctls that are named in ``sysctls``."""
        output = await self._commands.check_output(
            "ip", "-j", "-d", "-batch", "-", stdin=_SHOW_COMMANDS
        )
        fdb = await self._commands.check_output("bridge", "-j", "fdb", "show")
        chains = await iptables.read_chains(self._commands)
        engine_table = await nft.has_table(self._commands, ENGINE_TABLE)
        is_long = len(output) > _LONG_OUTPUT
        try:
            documents = await compute(lambda: _documents(output + fdb), is_long=is_long)
            devices = documents[0]
            tunnels = await self.wireguard.read_tunnels(
                d for d in devices if d.get("ifname") in LANE_DEVICES
            )
            observed = await compute(
                lambda: _parse_state(tables, documents, chains), is_long=is_long
            )
            blocks_transit = not chains.drops_forwarded and self._forwards_for_us_alone()
            return replace(
                observed,
                facts=replace(
                    observed.facts,
                    blocks_transit=blocks_transit,
                    bridge_nf=self.bridge_nf(),
                    engine_table=engine_table,
                ),
                links=replace(observed.links, tunnels=tunnels, sysctls=self.read_sysctls(sysctls)),
            )
        except (ValueError, KeyError, TypeError) as exc:
            raise ForwardingFailed("ip", f"unexpected output: {exc!r}") from exc

    def _forwards_for_us_alone(self) -> bool:
        if _exists(self._saved_sysctls_path) and not _exists(self._may_block_path):
            return False  # it was a router before version 0.3, and the operator may rely on that
        was_off = "0" in (_settings([_FORWARD]).get(_FORWARD), self._saved_sysctls().get(_FORWARD))
        return is_forwarding_ours_alone(switched_on=was_off or _exists(self._switched_on_path))

    async def read_bridges(self) -> BridgeState:
        output = await self._commands.check_output("ip", "-j", "-d", "link", "show")
        try:
            devices = json.loads(output)
            return BridgeState(_ports(devices), _hairpin(devices), _gateways(devices))
        except (ValueError, KeyError, TypeError) as exc:
            raise ForwardingFailed("ip", f"unexpected output: {exc!r}") from exc

    async def pin_port_owners(self, ports: Mapping[str, BridgePort]) -> None:
        """Set the ARP and bridge FDB entries of the containers behind these bridge ports."""
        owners = [(name, port.bridge, port.owner) for name, port in ports.items() if port.owner]
        neighbours = [SetNeighbour(owner.address, owner.mac, bridge) for _, bridge, owner in owners]
        failures = await self._batch("ip", neighbours, missing_ok=True)
        # Static entries: a bridge floods frames for an expired entry to all ports.
        macs = [PinMac(owner.mac, name) for name, _, owner in owners]
        _raise(failures + await self._batch("bridge", macs, missing_ok=True))

    async def ensure_tunnels(self, changes: LinkChanges, private: Mapping[str, str]) -> None:
        """Create or change tunnels. ``private`` has keys by public key. Raises TunnelFailed."""
        for change in changes.tunnels:
            await self.wireguard.configure(change, private.get(change.wanted.key, ""))

    async def apply(self, changes: LinkChanges) -> None:
        """Make the link, sysctl and iptables changes due before nft's. Tries all despite errors."""
        failures = [
            *await self._batch("ip", changes.ip),
            *await self._batch("bridge", changes.bridge),
            *self.write_sysctls(changes.sysctls),
        ]
        for chain in changes.accept:
            failures += await iptables.place_rule(self._commands, chain)
        _raise(failures)

    async def finish(self, changes: LinkChanges) -> None:
        """Remove the links, routes and iptables rules that the new nft rules no longer use."""
        failures = await self._batch("ip", changes.removals, missing_ok=True)
        for name in changes.gone_tunnels:
            await self.wireguard.remove(name)
        for chain in changes.no_accept:
            failures += await iptables.remove_rule(self._commands, chain)
        _raise(failures)

    def read_sysctls(self, keys: Iterable[str]) -> dict[str, str]:
        """Read sysctls for a comparison with the plan. Those of missing devices are left out.

        One that exceeds its planned minimum counts as planned, and so stays.
        """
        values = _settings(keys)
        for key in values.keys() & MINIMUM_SYSCTLS.keys():
            values[key] = min(values[key], MINIMUM_SYSCTLS[key], key=int)
        return values

    def has_device(self, name: str) -> bool:
        return (_SYSCTLS / "net/ipv4/conf" / name).exists()

    def bridge_nf(self) -> bool:
        """Whether packets inside of bridges pass iptables now."""
        return _settings([_BRIDGE_NF]).get(_BRIDGE_NF) == "1"

    def write_sysctls(self, sysctls: dict[str, str]) -> list[str]:
        """Write sysctls and save the original host-wide ones; return the failures."""
        try:
            if host_keys := sysctls.keys() & host_sysctls().keys():
                self._save_sysctls(sorted(host_keys))
            if _FORWARD in sysctls and _settings([_FORWARD]).get(_FORWARD) == "0":
                fallback.write(self._switched_on_path, Path.touch)
        except OSError as exc:
            places = f"{self._saved_sysctls_path.parent} ({exc.strerror}) or {fallback.MEMORY}"
            return [f"the host's settings cannot be saved in {places}; make room in either"]
        return _write_settings(sysctls.items())

    async def restore_sysctls(self) -> None:
        """Restore the host's original sysctls, including IP forwarding.

        A running engine switches forwarding on by itself, unless it is configured not to.
        """
        await trio.lowlevel.checkpoint()
        # Forwarding first, because the kernel changes other sysctls along with it.
        saved = sorted(self._saved_sysctls().items(), key=lambda item: item[0] != _FORWARD)
        _raise(_write_settings((k, v) for k, v in saved if _settings([k]).get(k) != v))
        for path in (self._saved_sysctls_path, self._switched_on_path, self._may_block_path):
            fallback.remove(path)

    async def _batch(
        self, program: str, commands: Sequence[LinkCommand], *, missing_ok: bool = False
    ) -> list[str]:
        """Execute all commands, by netlink if possible; return the failures."""
        if not commands:
            return []
        if (errors := await rtnetlink.apply(self._commands, commands)) is not None:
            return [
                f"{commands[index]}: {os.strerror(code)}"
                for index, code in errors
                if not (missing_ok and code in _MISSING_ERRORS)
            ]
        script = await compute(
            lambda: "".join(f"{command}\n" for command in paced(commands)),
            is_long=len(commands) > _MANY_COMMANDS,
        )
        # -force: continue after a line that fails.
        output = await self._commands.run(program, "-force", "-batch", "-", stdin=script)
        stderr = output.stderr.decode(errors="replace")
        if not output.status or (missing_ok and _reports_only_missing(stderr)):
            return []
        return [f"{program}: {stderr}"]

    def _save_sysctls(self, keys: list[str]) -> None:
        saved = self._saved_sysctls()
        if _FORWARD in keys and _FORWARD not in saved:
            keys = [*keys, *_coupled_sysctls()]
        new = _settings(keys)
        if new.keys() <= saved.keys():
            return
        if not _exists(self._saved_sysctls_path):
            fallback.write(self._may_block_path, Path.touch)
        files.replace(self._saved_sysctls_path, json.dumps(new | saved).encode())

    def _saved_sysctls(self) -> dict[str, str]:
        try:
            raw = fallback.locate(self._saved_sysctls_path).read_bytes()
            return msgspec.json.decode(raw, type=dict[str, str])
        except (FileNotFoundError, ValueError, msgspec.MsgspecError):
            return {}


def _exists(path: Path) -> bool:
    return fallback.locate(path).exists()


def _reports_only_missing(stderr: str) -> bool:
    """Whether all errors of ``ip`` are about objects that another program has removed."""
    errors = [line for line in stderr.splitlines() if not line.startswith("Command failed")]
    return bool(errors) and all(any(text in line for text in _MISSING_TEXTS) for line in errors)


def _coupled_sysctls() -> list[str]:
    """The settings that the kernel changes when forwarding is switched (inet_forward_change)."""
    conf = _SYSCTLS / "net/ipv4/conf"
    return [
        "net/ipv4/conf/all/accept_redirects",
        *(f"net/ipv4/conf/{device.name}/forwarding" for device in sorted(conf.iterdir())),
    ]


def _raise(failures: list[str]) -> None:
    if failures:
        raise ForwardingFailed("forwarding", "; ".join(failures))


def _parse_state(
    tables: ForwardingTables, documents: list[list[dict[str, Any]]], chains: IptablesChains
) -> KernelState:
    devices, routes, rules, neighbours, fdb = documents
    bridges = _bridges(devices)
    own_devices = {d["ifname"]: d for d in devices if d.get("ifname") in OUR_DEVICES}
    first_rule = first_priority(rule["priority"] for rule in rules if not _is_own_rule(rule))
    return KernelState(
        replace(_facts(tables, devices, chains), first_rule=first_rule),
        LinkState(
            devices={
                name: _vxlan(device)
                for name, device in own_devices.items()
                if name not in LANE_DEVICES
            },
            addresses=frozenset(
                OnDevice(f"{address['local']}/{address['prefixlen']}", name)
                for name, device in own_devices.items()
                for address in _addresses(device)
            ),
            fdb={
                OnDevice(entry["mac"], entry["ifname"]): entry["dst"]
                for entry in fdb
                if entry.get("ifname") in own_devices and "dst" in entry
            },
            neighbours={
                OnDevice(entry["dst"], entry["dev"]): entry.get("lladdr", "")
                for entry in neighbours
                if entry.get("dev") in own_devices and ":" not in entry["dst"]
            },
            rules=dict(map(_rule, filter(_is_own_rule, rules))),
            routes=dict(map(_route, _drain(routes))),
            accept=chains.accept,
            misplaced=chains.misplaced,
            hairpin=_hairpin(devices),
        ),
        bridges,
        InterfaceIndexes(
            frozenset(d["ifindex"] for d in own_devices.values()),
            frozenset(d["ifindex"] for d in devices if d["ifname"] in bridges),
            holder["ifindex"] if (holder := _underlay_device(tables, devices)) else 0,
        ),
    )


def _documents(output: bytes) -> list[list[dict[str, Any]]]:
    text, documents, offset = output.decode(errors="replace"), [], 0
    decoder = json.JSONDecoder(object_hook=_after_checkpoint)
    while offset < len(text):
        document, offset = decoder.raw_decode(text, offset)
        documents.append(document)
        while offset < len(text) and text[offset].isspace():
            offset += 1
    return documents


def _drain(entries: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Remove and yield the entries in order: freeing 50,000 at once would block the loop."""
    entries.reverse()
    return (entries.pop() for _ in paced(range(len(entries))))


def _after_checkpoint(entry: dict[str, Any]) -> dict[str, Any]:
    checkpoint()
    return entry


def _facts(
    tables: ForwardingTables, devices: list[dict[str, Any]], chains: IptablesChains
) -> HostNetworkFacts:
    holder = _underlay_device(tables, devices)
    # A node's address may be on loopback, which is not the underlay.
    underlay = holder if holder and holder["ifname"] != "lo" else None
    return HostNetworkFacts(
        has_address=holder is not None,
        underlay=underlay["ifname"] if underlay and '"' not in underlay["ifname"] else "",
        underlay_mtu=min(underlay["mtu"], 9000) if underlay else DEFAULT_MTU,
        accept_chain=chains.accept_chain,
        engine_chains=chains.calls_engine,
        guarded=chains.guarded,
        ports=_ports(devices),
        gateways=_gateways(devices),
    )


def _underlay_device(
    tables: ForwardingTables, devices: list[dict[str, Any]]
) -> dict[str, Any] | None:
    """The device that has this node's advertised address."""
    own_addr = own.addr if (own := tables.own_peer) else ""
    return next((d for d in devices if any(a["local"] == own_addr for a in _addresses(d))), None)


def _ports(devices: list[dict[str, Any]]) -> dict[str, BridgePort]:
    bridges = _bridges(devices)
    return {
        d["ifname"]: BridgePort(d["master"], d["ifindex"], d.get("link_netnsid", UNKNOWN_NAMESPACE))
        for d in devices
        if d.get("master") in bridges
    }


def _hairpin(devices: list[dict[str, Any]]) -> frozenset[str]:
    return frozenset(
        d["ifname"]
        for d in devices
        if d.get("linkinfo", {}).get("info_slave_data", {}).get("hairpin")
        and d.get("master", "").startswith(BRIDGE_PREFIX)
    )


def _gateways(devices: list[dict[str, Any]]) -> frozenset[str]:
    bridges = _bridges(devices)
    return frozenset(d["address"] for d in devices if d["ifname"] in bridges)


def _bridges(devices: list[dict[str, Any]]) -> frozenset[str]:
    return frozenset(
        d["ifname"]
        for d in devices
        if d.get("ifname", "").startswith(BRIDGE_PREFIX)
        and d.get("linkinfo", {}).get("info_kind") == "bridge"
    )


def _addresses(device: dict[str, Any]) -> list[dict[str, Any]]:
    return [a for a in device.get("addr_info", []) if a.get("family") == "inet"]


def _vxlan(device: dict[str, Any]) -> Vxlan:
    data = device.get("linkinfo", {}).get("info_data", {})
    return Vxlan(
        vni=data.get("id", 0),
        port=data.get("port", 0),
        local=data.get("local", ""),
        mac=device.get("address", ""),
        mtu=device.get("mtu", 0),
        up="UP" in device.get("flags", ()),
    )


def _is_own_rule(rule: dict[str, Any]) -> bool:
    return rule.get("protocol") == str(PROTOCOL)


def _rule(rule: dict[str, Any]) -> tuple[RuleMatch, str]:
    if "nop" in rule:
        return RuleMatch(rule["priority"]), "nop"
    action = f"goto {rule['goto']}" if "goto" in rule else f"lookup {rule.get('table', '')}"
    action = rule.get("action", action)
    selector = f"fwmark {rule.get('fwmark', 0)}/{rule.get('fwmask', 0)}"
    if "dst" in rule:
        action += f" suppress_prefixlength {rule.get('suppress_prefixlen')}"
        selector = f"to {rule['dst']}/{rule.get('dstlen', 32)}"
    return RuleMatch(rule["priority"], selector), action


def _route(route: dict[str, Any]) -> tuple[str | Destination, NextHop]:
    dst, table, kind = route["dst"], route.get("table", "main"), route.get("type", "unicast")
    table, kind = "" if table == "main" else str(table), "" if kind == "unicast" else kind
    is_address = dst != "default" and "/" not in dst
    key = dst
    if table or kind or not is_address:
        key = Destination(f"{dst}/32" if is_address else dst, table, kind)
    if kind:
        return key, NextHop()
    mtu = next((metric["mtu"] for metric in route.get("metrics", ()) if "mtu" in metric), 0)
    device, gateway, source = (
        route.get("dev", ""),
        route.get("gateway", ""),
        route.get("prefsrc", ""),
    )
    return key, NextHop(device, gateway, source, mtu, "onlink" in route.get("flags", ()))


def _write_settings(sysctls: Iterable[tuple[str, str]]) -> list[str]:
    """Write the sysctls that exist; return the failures."""
    failures: list[str] = []
    for key, value in sysctls:
        try:
            (_SYSCTLS / key).write_text(value)
        except FileNotFoundError:
            continue
        except OSError as exc:
            failures.append(f"{key}: {exc.strerror}")
    return failures


def _settings(keys: Iterable[str]) -> dict[str, str]:
    values: dict[str, str] = {}
    for key in keys:
        # An idle node reads them again and again. A Path and a buffer cost more than the read.
        with contextlib.suppress(OSError), io.FileIO(f"{_SYSCTLS}/{key}") as file:
            values[key] = file.read(_SYSCTL_BYTES).decode().strip()
    return values


# --- who has enabled IP forwarding --------------------------------------------------------------

_ROOT: Final = Path("/")

#: The file in ``sysctl.d`` by which ``doctor --fix`` switches forwarding on at each boot.
_OWN_SYSCTL_FILE: Final = "99-swarmlet.conf"

#: The files that may switch forwarding on for sysctl, ufw and systemd-networkd.
_SETTINGS_FILES: Final = (
    "etc/sysctl.conf",
    *(f"{top}/sysctl.d/*.conf" for top in ("etc", "run", "usr/local/lib", "usr/lib")),
    "etc/ufw/sysctl.conf",
    "etc/systemd/networkd.conf",
    "etc/systemd/network/*.network",
)

_SWITCHES_ON: Final = re.compile(
    rb"^\s*(?:-?net[./]ipv4[./](?:ip_forward|conf[./]all[./]forwarding)\s*=\s*1"
    rb"|(?:IPForward|IPv4Forwarding|IPMasquerade)\s*=\s*(?:1|yes|true|on|ipv4|both))\s*$",
    re.MULTILINE,
)


def is_forwarding_ours_alone(*, switched_on: bool, root: Path = _ROOT) -> bool:
    """Whether only swarmlet enabled IP forwarding: by ``swarmlet doctor``, or ``switched_on``."""
    if not switched_on and not (root / "etc/sysctl.d" / _OWN_SYSCTL_FILE).exists():
        return False
    return all(path.name == _OWN_SYSCTL_FILE for path in forwarding_files(root))


def forwarding_files(root: Path = _ROOT) -> list[Path]:
    """The files that switch IP forwarding on at each boot."""
    paths = (path for pattern in _SETTINGS_FILES for path in root.glob(pattern))
    return [path for path in paths if _switches_on(path)]


def _switches_on(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return _SWITCHES_ON.search(path.read_bytes()) is not None
    return False
