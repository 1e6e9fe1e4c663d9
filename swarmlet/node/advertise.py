"""The advertised address, by which other nodes reach this one: its setting and its changes.

A machine can get another address while its daemon runs or while it is off. This module only finds
that out and writes it down; :mod:`.manager_role` tells the other managers.
"""

import math
from collections.abc import Callable
from typing import Final

import structlog
import trio

from swarmlet.errors import DiskFailed, ForwardingFailed, InvalidInput
from swarmlet.host.core.checks import advertise_advice
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.node import addresses
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import systemd
from swarmlet.runtime.polling import poll_until

log = structlog.get_logger()

#: Seconds between two looks whether this machine has its address still, and once it has not.
IDLE_LOOK_EVERY: Final = 1.0
LOOK_EVERY: Final = 0.4

#: Looks that must find the same before another address is taken. A new lease may need a moment, in
#: which an interface that is no substitute is the only one with an address.
STABLE_CHECKS: Final = 3

#: Seconds between two tries to make an address of the setting.
ASK_EVERY: Final = 10.0

#: Seconds for a name to be resolved before the daemon goes on without.
RESOLVED_WITHIN: Final = 3.0


class AddressAdvertiser:
    """Keeps ``advertise_addr`` of ``node.json`` true. ``changed`` is called after each change."""

    def __init__(self, notes: NodeFileStore, *, setting: str, changed: Callable[[], None]) -> None:
        #: What an operator must decide, or "".
        self.problem = ""
        self._notes = notes
        self._setting = setting
        self._changed = changed
        self._commands = CommandRunner()
        self._next_resolve_at = -math.inf
        self._candidates: list[tuple[str, ...]] = []

    async def apply_setting(self) -> None:
        """Take the address that the daemon was started with, if that is another than before.

        One that is none changes nothing, and is looked at again: a name or an interface may come.
        """
        file, setting = self._notes.file, self._setting
        if setting in ("", file.setting_addr) or trio.current_time() < self._next_resolve_at:
            return
        self._next_resolve_at = trio.current_time() + ASK_EVERY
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
        self._notes.update(asked_addr=resolved, setting_addr=setting)
        self._set_address(addr, reason="--advertise-addr")

    async def listen_addr(self) -> str:
        """Where to listen at a start: not at an address that this machine has lost, if it can be.

        Raises DiskFailed or ForwardingFailed.
        """
        for _ in range(STABLE_CHECKS):
            if self._can_listen():
                break
            await self._check_address()
            await trio.sleep(LOOK_EVERY)
        return self._notes.file.listen_addr

    def _can_listen(self) -> bool:
        host = addresses.split_host_port(self._notes.file.listen_addr)[0]
        return addresses.is_wildcard(host) or addresses.has_address(host)

    async def run(self) -> None:
        """Follow what becomes of this machine's addresses, until cancelled."""
        while True:
            try:
                await self.apply_setting()
                await self._check_address()
            except (DiskFailed, ForwardingFailed) as exc:
                self._report_problem(exc.message)
            pause = LOOK_EVERY if self._candidates else IDLE_LOOK_EVERY
            await poll_until(self._needs_check, period=pause)

    def _needs_check(self) -> bool:
        file = self._notes.file
        host = addresses.split_host_port(file.advertise_addr)[0]
        return (
            bool(self.problem or self._candidates or self._configured_address())
            or self._setting not in ("", file.setting_addr)
            or addresses.has_address(host) != file.had_addr
        )

    async def _check_address(self) -> None:
        file = self._notes.file
        host, port = addresses.split_host_port(file.advertise_addr)
        configured = self._configured_address()
        if configured:
            self._set_address(configured, reason="this machine has the address of --advertise-addr")
        elif addresses.has_address(host):
            self._candidates = []
            if not file.had_addr:
                self._notes.update(had_addr=True)
            if self._setting in ("", file.setting_addr):
                self.problem = ""
        elif file.had_addr:
            await self._replace(host, port)

    def _configured_address(self) -> str:
        """A new address that ``--advertise-addr`` stands for, if this machine has it; or ""."""
        file = self._notes.file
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
        """Take another address for one that this machine had, if there is no choice."""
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
        others = [addresses.split_host_port(peer.addr)[0] for peer in self._notes.other_managers()]
        external_addr = "2001:db8::1" if version == 6 else "192.0.2.1"  # RFC 3849, RFC 5737
        source_addrs = addresses.source_addresses(others) or addresses.source_addresses(
            [external_addr]
        )
        devices = await addresses.list_interfaces(self._commands, version=version)
        return addresses.usable_addresses(devices, source_addrs)

    def _set_address(self, addr: str, *, reason: str) -> None:
        before, own_id = self._notes.file.advertise_addr, self._notes.node_id
        host = addresses.split_host_port(addr)[0]
        listen_host, port = addresses.split_host_port(self._notes.file.listen_addr)
        is_local = addresses.has_address(host)
        self._candidates, self.problem = [], ""
        if before == addr:
            return
        self._notes.update(
            advertise_addr=addr,
            had_addr=is_local,
            listen_addr=addresses.join_host_port(
                host if is_local and not self._can_listen() else listen_host, port
            ),
            managers=tuple(
                Peer(own_id, addr) if peer.id == own_id else peer
                for peer in self._notes.file.managers
            ),
        )
        log.warning("advertised-address-changed", before=before, now=addr, why=reason)
        if not is_local:
            addresses.warn_if_not_local(host)
        self._changed()

    def _report_problem(self, problem: str) -> None:
        """Say it once in the log, and to whoever asks, for as long as it lasts."""
        if problem != self.problem:
            log.warning(
                "advertised-address-problem",
                reason=problem,
                advice=advertise_advice(installed=systemd.is_installed()),
            )
        self.problem = problem
