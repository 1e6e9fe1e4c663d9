"""The advertised address, by which other nodes reach this one: its setting and its changes.

A machine can get another address while its daemon runs or while it is off. This module detects and
saves the change; :mod:`.manager_addresses` announces it to the other managers.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from swarmlet.errors import DiskFailed, ForwardingFailed, InvalidInput
from swarmlet.host.core.checks import advertise_advice
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.node import addresses
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import log, systemd
from swarmlet.runtime.polling import poll_until

#: Seconds between two checks of the address: normally, and after the machine has lost it.
IDLE_CHECK_EVERY: Final = 1.0
CHECK_EVERY: Final = 0.4

#: Consecutive checks that must agree before the address changes. While a new DHCP lease is pending,
#: an unsuitable interface may be the only one with an address.
STABLE_CHECKS: Final = 3

#: Seconds between two attempts to resolve the setting.
RESOLVE_EVERY: Final = 10.0

#: Timeout in seconds for resolving a name.
RESOLVED_WITHIN: Final = 3.0


class AddressAdvertiser:
    """Keeps ``advertise_addr`` in ``node.json`` current, calling ``changed`` after each change."""

    def __init__(
        self, node_file: NodeFileStore, *, setting: str, changed: Callable[[], None]
    ) -> None:
        #: A problem with the address that needs an operator, or "".
        self.problem = ""
        self._node_file = node_file
        self._setting = setting
        self._changed = changed
        self._commands = CommandRunner()
        self._next_resolve_at = -math.inf
        self._candidates: list[tuple[str, ...]] = []

    async def apply_setting(self) -> None:
        """Apply a changed ``--advertise-addr``. If it does not resolve, it is retried later."""
        file, setting = self._node_file.file, self._setting
        if setting in ("", file.setting_addr) or trio.current_time() < self._next_resolve_at:
            return
        self._next_resolve_at = trio.current_time() + RESOLVE_EVERY
        port = addresses.split_host_port(file.listen_addr)[1]
        try:
            with trio.fail_after(RESOLVED_WITHIN):
                resolved = await trio.to_thread.run_sync(
                    addresses.normalize_advertise_setting, setting, port, abandon_on_cancel=True
                )
            addr = addresses.resolve_advertise_addr(resolved, port)
        except (InvalidInput, trio.TooSlowError) as exc:
            reason = str(exc) or f"{setting} is not resolved"
            self._report_problem(f"{reason}; other nodes still use {file.advertise_addr}")
            return
        self._node_file.update(asked_addr=resolved, setting_addr=setting)
        self._set_address(addr, reason="--advertise-addr")

    async def listen_addr(self) -> str:
        """The listen address, changed if its IP is gone. Raises DiskFailed or ForwardingFailed."""
        for _ in range(STABLE_CHECKS):
            if self._can_listen():
                break
            await self._check_address()
            await trio.sleep(CHECK_EVERY)
        return self._node_file.file.listen_addr

    def _can_listen(self) -> bool:
        host = addresses.split_host_port(self._node_file.file.listen_addr)[0]
        return addresses.is_wildcard(host) or addresses.has_address(host)

    async def run(self) -> None:
        """Follow changes of this machine's addresses, until cancelled."""
        while True:
            try:
                await self.apply_setting()
                await self._check_address()
            except (DiskFailed, ForwardingFailed) as exc:
                self._report_problem(exc.message)
            pause = CHECK_EVERY if self._candidates else IDLE_CHECK_EVERY
            await poll_until(self._needs_check, period=pause)

    def _needs_check(self) -> bool:
        file = self._node_file.file
        host = addresses.split_host_port(file.advertise_addr)[0]
        return (
            bool(self.problem or self._candidates or self._configured_address())
            or self._setting not in ("", file.setting_addr)
            or addresses.has_address(host) != file.had_addr
        )

    async def _check_address(self) -> None:
        file = self._node_file.file
        host, port = addresses.split_host_port(file.advertise_addr)
        configured = self._configured_address()
        if configured:
            self._set_address(configured, reason="this machine has the address of --advertise-addr")
        elif addresses.has_address(host):
            self._candidates = []
            if not file.had_addr:
                self._node_file.update(had_addr=True)
            if self._setting in ("", file.setting_addr):
                self.problem = ""
        elif file.had_addr:
            await self._replace(host, port)

    def _configured_address(self) -> str:
        """The new address that ``--advertise-addr`` resolves to, if it is local; or ""."""
        file = self._node_file.file
        in_use = (file.advertise_addr, file.advertise_addr.rpartition(":")[0])
        if not file.asked_addr or file.asked_addr in in_use:
            return ""
        try:
            addr = addresses.resolve_advertise_addr(
                file.asked_addr, addresses.split_host_port(file.listen_addr)[1]
            )
        except InvalidInput:
            return ""  # an interface that is away, or has no address now
        if addr == file.advertise_addr:
            return ""
        return addr if addresses.has_address(addresses.split_host_port(addr)[0]) else ""

    async def _replace(self, lost_addr: str, port: int) -> None:
        """Replace a lost address if there is exactly one candidate; else report a problem."""
        candidates = await self._find_candidates(lost_addr)
        self._candidates = [*self._candidates[-STABLE_CHECKS + 1 :], candidates]
        if self._candidates != [candidates] * STABLE_CHECKS:
            return
        if len(candidates) == 1:
            self._set_address(
                addresses.join_host_port(candidates[0], port),
                reason=f"this machine no longer has {lost_addr}",
            )
            return
        others = (
            f"this machine has several other addresses: {', '.join(candidates)}"
            if candidates
            else "this machine has no other address"
        )
        self._report_problem(
            f"other nodes use the address {lost_addr}, which this machine no longer has; {others}"
        )

    async def _find_candidates(self, lost_addr: str) -> tuple[str, ...]:
        version = 6 if ":" in lost_addr else 4
        others = [
            addresses.split_host_port(peer.addr)[0] for peer in self._node_file.other_managers()
        ]
        external_addr = "2001:db8::1" if version == 6 else "192.0.2.1"  # RFC 3849, RFC 5737
        source_addrs = addresses.source_addresses(others) or addresses.source_addresses(
            [external_addr]
        )
        devices = await addresses.list_interfaces(self._commands, version=version)
        return addresses.usable_addresses(devices, source_addrs)

    def _set_address(self, addr: str, *, reason: str) -> None:
        before, own_id = self._node_file.file.advertise_addr, self._node_file.node_id
        host = addresses.split_host_port(addr)[0]
        listen_host, port = addresses.split_host_port(self._node_file.file.listen_addr)
        is_local = addresses.has_address(host)
        self._candidates, self.problem = [], ""
        if before == addr:
            return
        self._node_file.update(
            advertise_addr=addr,
            had_addr=is_local,
            listen_addr=addresses.join_host_port(
                host if is_local and not self._can_listen() else listen_host, port
            ),
            managers=tuple(
                Peer(own_id, addr) if peer.id == own_id else peer
                for peer in self._node_file.file.managers
            ),
        )
        log.warning("advertised-address-changed", before=before, now=addr, why=reason)
        if not is_local:
            addresses.warn_if_not_local(host)
        self._changed()

    def _report_problem(self, problem: str) -> None:
        """Store a problem for ``doctor``, and log it if it is new."""
        if problem != self.problem:
            log.warning(
                "advertised-address-problem",
                reason=problem,
                advice=advertise_advice(installed=systemd.is_installed()),
            )
        self.problem = problem
