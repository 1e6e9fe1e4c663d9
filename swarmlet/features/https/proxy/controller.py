"""Keeps this node's HAProxy in step with the forwarding records and the certificates.

Tasks and shares change through HAProxy's control socket, within milliseconds. Routes and
certificates change by a reload. Whatever fails leads to a reload, which sets the whole state.
"""

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.features.https.proxy import access_keeper
from swarmlet.features.https.proxy.certificate_file import CertificateFile
from swarmlet.features.https.proxy.core import access, health, slots
from swarmlet.features.https.proxy.core.config import (
    LOGIN_SCRIPT,
    ProxyHost,
    ProxyLayout,
    config_files,
)
from swarmlet.features.https.proxy.core.messages import ProxyCertificates, ProxyStatus
from swarmlet.features.https.proxy.core.plan import (
    PlannedRoute,
    ServiceTargets,
    has_same_routes,
    plan_routes,
    plan_targets,
)
from swarmlet.features.https.proxy.core.request_meter import ProxyNames
from swarmlet.features.https.proxy.core.slots import RouteState
from swarmlet.features.https.proxy.haproxy import HaProxy, ProxyFailed, RunningProxy, wait_ended
from swarmlet.features.https.proxy.port_probes import PortProbes
from swarmlet.features.https.proxy.request_reader import (
    READ_TIMEOUT,
    KeepLine,
    RequestReader,
    proxy_names,
)
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.kernel.sockets import abort_attempts
from swarmlet.net.plan.planner import silent_addresses
from swarmlet.net.plan.topology import Topology
from swarmlet.rpc.core.messages import RequestReport
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between reloads, each of which may leave a process behind that still has connections.
#: A few need no pause, so that a new route's certificate follows at once.
RELOAD_PAUSE: Final = 1.0
RELOAD_BURST: Final = 3

#: The first and the longest pause in seconds after HAProxy failed to start.
FIRST_PAUSE: Final = 0.1
LONGEST_PAUSE: Final = 3.0

#: Seconds between checks that HAProxy answers.
CHECK_EVERY: Final = 5.0

#: Seconds after which the proxy is looked after, although the kernel lacks the newest records.
KERNEL_TIMEOUT: Final = 0.5

#: Seconds for which a daemon's first load waits for the tasks to accept a connection.
FIRST_PROBES: Final = 0.3

#: Timeout in seconds for new certificates to take effect.
CERTIFICATES_TIMEOUT: Final = 30.0

#: Read at the start, because an upgrade may replace the file.
_LOGIN_SCRIPT: Final = Path(__file__).with_name(LOGIN_SCRIPT).read_bytes()

#: Returns the records that the kernel has applied, once it has caught up.
AppliedRecords = Callable[[], Awaitable[tuple[Topology | None, ForwardingTables]]]


class LoadedProxy(NamedTuple):
    """What the running HAProxy holds. ``states`` has the slots of each route, by its name."""

    layout: ProxyLayout
    states: dict[str, RouteState]


class ProxyController:
    """Runs HAProxy while this node has routes to serve. Cancelling leaves HAProxy running."""

    def __init__(
        self,
        directory: Path,
        records: AppliedRecords,
        host: ProxyHost,
        report: Callable[[RequestReport], None],
        keep: KeepLine,
        *,
        cut_off_from: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self.haproxy = HaProxy(directory / "haproxy")
        self.requests = RequestReader(self.haproxy, self._names, report, keep)
        self.loaded: LoadedProxy | None = None
        #: None until a network policy concerns a route.
        self.access: access_keeper.AccessKeeper | None = None
        #: The peers whose connections the last reload's policies may forbid; port 0 for clients.
        self._tightened: set[tuple[str, int]] = set()
        self._enforced: access.ProxyAccess | None = None
        #: The services of this node's tasks by address: as wanted, and as HAProxy has them.
        self._clients: dict[str, str] = {}
        self._loaded_clients = self._clients
        self._records = records
        self._cut_off_from = cut_off_from
        self._last_records: tuple[Topology | None, ForwardingTables] = None, ForwardingTables()
        #: The routes that were planned last, after the records that they were planned from.
        self._planned: tuple[ForwardingTables, tuple[PlannedRoute, ...]] = ForwardingTables(), ()
        self._host = host
        self._certificates = CertificateFile(directory / "certificates")
        self._certificates_lock = trio.Lock()
        self._loading = trio.Lock()
        self._has_read_certificates = False
        self._targets: Mapping[str, ServiceTargets] = {}
        self._probes: PortProbes | None = None
        self._changed = Wakeup()
        self._progress = Wakeup()
        #: Counts the changes of the records, and those of them that HAProxy's slots have.
        self._version = 1
        self._applied = 0
        self._wanted = ProxyLayout()
        self._problem = ""
        self._backoff = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        self._next_load = self._next_check = -math.inf
        self._is_retired = False
        self._restarts = self._reloads = 0
        self._deaths = Setbacks()
        self._health = health.HealthHistory()
        self._is_shutting_down = False

    def mark_changed(self) -> None:
        self._version += 1
        self._changed.set()

    async def wait_applied(self) -> None:
        """Wait until HAProxy sends no more requests to the tasks that were withdrawn so far."""
        version = self._version
        while self._applied < version:
            await self._progress.wait()

    async def wait_policies(self) -> None:
        """Wait until any running proxy enforces the policies of the records so far."""
        await self.wait_applied()
        while self._wanted.policies and self.haproxy.running:
            if self.loaded and self.loaded.layout.policies == self._wanted.policies:
                return
            await self._progress.wait()

    async def send_visitors_away(self, notice: float) -> None:
        """Make the health path fail, so that load balancers turn away from this node.

        If anything checks that path, this waits until it has failed for ``notice`` seconds.
        """
        await self.count_health_checks()
        self._is_shutting_down = True
        self.mark_changed()
        await self.wait_applied()
        status = self.status().health
        if status is None or not status.is_watched:
            return
        seconds = max(notice - status.age, 0.0)
        log.info("waiting-for-load-balancers", seconds=round(seconds))
        await trio.sleep(seconds)

    async def count_health_checks(self) -> None:
        """Find out whether the health path was checked since the last call."""
        if running := self.haproxy.running:
            with suppress(ProxyFailed), trio.move_on_after(READ_TIMEOUT):
                table = await self.haproxy.ask(health.SHOW_CHECKS)
                self._health.add_reading(running.pid, table, trio.current_time())

    def _should_fail_health(self) -> bool:
        tables = self._last_records[1]
        own = tables.own_peer
        if self._is_shutting_down or (own is not None and own.drained):
            return True
        return health.is_cut_off(tables, self._cut_off_from())

    def _should_close_connections(self) -> bool:
        # Without a watcher, visitors would come straight back: a drained node may serve for years.
        return self._should_fail_health() and self._health.is_watched(trio.current_time())

    def _is_notice_ending(self) -> bool:
        if not self._should_close_connections():
            return False
        notice = health.notice_seconds(self._last_records[1])
        return self._health.is_notice_ending(trio.current_time(), notice)

    async def set_certificates(self, certificates: ProxyCertificates) -> None:
        """Store certificates, and wait until any running proxy has them. Raises SwarmletError."""
        await self._read_certificates()
        try:
            async with self._certificates_lock:
                await trio.to_thread.run_sync(self._certificates.save, certificates)
        finally:
            self.mark_changed()
        with trio.move_on_after(CERTIFICATES_TIMEOUT):
            await self.wait_applied()
            while self._wanted.routes and not self._has_certificates():
                if self._problem:
                    raise Unavailable(self._problem)
                await self._progress.wait()
            return
        raise Unavailable("the proxy has not loaded the certificates in time")

    def _has_certificates(self) -> bool:
        loaded = self.loaded
        return loaded is not None and loaded.layout.certificates == self._certificates.usable

    async def _read_certificates(self) -> None:
        async with self._certificates_lock:
            if not self._has_read_certificates:
                await trio.to_thread.run_sync(self._certificates.load)
                self._has_read_certificates = True

    def status(self) -> ProxyStatus:
        running = self.haproxy.running
        layout = self.loaded.layout if self.loaded else ProxyLayout()
        ports = defaultdict[str, list[int]](list)
        for address, port in sorted(self._probes.closed() if self._probes else ()):
            ports[address].append(port)
        tasks = (task for targets in self._targets.values() for task in targets.tasks)
        return ProxyStatus(
            version=running.version if running else "",
            problem=self._problem or self._deaths.lasting,
            routes=tuple(route.name for route in layout.routes),
            urls={r.name: tuple(map(r.record.url, r.record.names)) for r in layout.routes},
            certified=tuple(layout.certificates.pems),
            refused_certificates=self._certificates.refused,
            closed_ports={t.task_id: tuple(ports[t.address]) for t in tasks if t.address in ports},
            restarts=self._restarts,
            reloads=self._reloads,
            health=self._health.status(trio.current_time()) if running else None,
        )

    def _names(self) -> ProxyNames | None:
        running = self.haproxy.running
        loaded = self.loaded
        if running is None or loaded is None:
            return None
        return proxy_names(running.pid, loaded.layout.routes, loaded.states, self._releasing())

    def _releasing(self) -> set[str]:
        return {route.service_id for route in self._wanted.routes if route.has_canaries}

    async def run(self) -> None:
        await self._read_certificates()
        async with trio.open_nursery() as nursery:
            self._probes = probes = PortProbes(nursery, self._changed.set)
            nursery.start_soon(self.requests.run)
            while True:
                self._changed.clear()
                running = self.haproxy.running
                deadline = await self._step(probes)
                if self.haproxy.running not in (None, running):
                    nursery.start_soon(self._watch, self.haproxy.running)
                if self.access and self._tightened:
                    nursery.start_soon(self.access.end_old_requests, self._tightened)
                    self._tightened = set()
                self._progress.notify()
                await self._changed.wait_until(deadline)

    async def _watch(self, running: RunningProxy) -> None:
        await wait_ended(running.pid)
        async with self._loading:  # a reload may end the process before its successor is known
            has_died = self.haproxy.running == running
        if has_died:
            log.warning("proxy-ended", pid=running.pid)
            self.haproxy.running = self.loaded = None
            self._restarts += 1
            self._deaths.failed("its HAProxy keeps dying; journalctl -u swarmletd there says why")
            self._next_load = min(self._next_load, trio.current_time() + FIRST_PAUSE)
            self._changed.set()

    async def _step(self, probes: PortProbes) -> float:
        """Apply the present records; return the time at which to do so again."""
        version = self._applied
        with trio.move_on_after(KERNEL_TIMEOUT) as scope:
            awaited = self._version
            self._last_records = await self._records()
            version = awaited
        if scope.cancelled_caught:
            self._changed.set()
        topology, tables = self._last_records
        # Until it has its records, a daemon leaves the proxy of its predecessor alone.
        own = tables.own_peer
        if topology is not None and own is not None:
            routes = self._routes(tables)
            policies = self._policies(tables, routes)
            self._clients = access.client_names(topology, tables) if policies else self._clients
            if self._wanted == ProxyLayout():  # the saved records, as the last daemon loaded them
                self._enforced = policies
            self._wanted = ProxyLayout(
                routes,
                own.trusted_proxies,
                self._certificates.usable,
                policies,
                own.balancers,
                trusted_headers=own.trusted_headers,
                closes_connections=self._should_close_connections(),
                is_notice_ending=self._is_notice_ending(),
            )
            # Until the next reload, removed routes keep their tasks.
            both = (*routes, *(self.loaded.layout.routes if self.loaded else ()))
            self._targets = plan_targets(topology, tables, {route.service_id for route in both})
            probes.watch(
                {
                    (task.address, route.record.port)
                    for route in both
                    for task in self._targets[route.service_id].tasks
                    if task.weight and route.record.port not in task.listens
                }
            )
            if await self._change_slots(probes) and not self._removed():
                self._applied = version
                self._progress.notify()
            deadline = await self._keep_loaded(probes)
        else:
            deadline = math.inf
        if not self._removed():
            self._applied = version
        return deadline

    def _routes(self, tables: ForwardingTables) -> tuple[PlannedRoute, ...]:
        before, routes = self._planned
        if not has_same_routes(before, tables):
            routes = plan_routes(tables)
        self._planned = tables, routes
        return routes

    def _policies(
        self, tables: ForwardingTables, routes: tuple[PlannedRoute, ...]
    ) -> access.ProxyAccess | None:
        if not routes or not any(service.policy for service in tables.services.values()):
            return None
        self.access = self.access or access_keeper.AccessKeeper(
            self.haproxy, lambda: self._last_records[1]
        )
        return access.plan_access(tables, [route for route in routes if route.record.hosts])

    def _removed(self) -> set[str]:
        """Removed services still in HAProxy. Their tasks stay until a reload: hosts may move."""
        if self.loaded is None or self._problem:
            return set()
        services = self._last_records[1].services
        return {r.service_id for r in self.loaded.layout.routes if r.service_id not in services}

    def _usable(self, service_id: str, port: int, probes: PortProbes) -> ServiceTargets:
        return slots.disable_until_listening(self._targets[service_id], port, probes.listening)

    async def _change_slots(self, probes: PortProbes) -> bool:
        """Bring the loaded routes up to date; return whether HAProxy runs and has the changes."""
        loaded = self.loaded
        if loaded is None:
            return False
        commands: list[str] = []
        changed: set[str] = set()
        withdrawn: set[str] = set()
        removed = self._removed()
        for route in (r for r in loaded.layout.routes if r.service_id not in removed):
            old = loaded.states[route.name]
            targets = self._usable(route.service_id, route.record.port, probes)
            if targets != old.targets:
                loaded.states[route.name] = slots.next_state(route, old, targets)
                commands += slots.change_commands(old, loaded.states[route.name])
                withdrawn |= slots.withdrawn_addresses(old, loaded.states[route.name])
                changed.add(route.service_id)
        if loaded.layout.policies:
            commands += access.map_commands(self._loaded_clients, self._clients)
            self._loaded_clients = self._clients
        if commands and changed & self._releasing():
            # Then a slot's new task is counted from its first request on.
            await self.requests.read()
        health_fails = self._should_fail_health()
        if health_fails != self._health.fails:
            commands.append(f"set map {health.MAP} {health.map_entry(fails=health_fails)}")
        try:
            await self.haproxy.change(commands)
            self._health.set_answer(trio.current_time(), fails=health_fails)
            await self._redirect_attempts(withdrawn)
            if trio.current_time() >= self._next_check:
                self._next_check = trio.current_time() + CHECK_EVERY
                if not await self.haproxy.is_unchanged():
                    raise ProxyFailed("HAProxy hung, or another program replaced it")  # noqa: TRY301
                await self.count_health_checks()
        except ProxyFailed as exc:
            log.warning("proxy-not-updated", reason=exc.message)
            self.loaded = None
        return self.loaded is not None

    async def _redirect_attempts(self, withdrawn: set[str]) -> None:
        """Make HAProxy try another task for the requests that wait for a silent node's answer."""
        topology, tables = self._last_records
        if topology is None or not withdrawn:
            return
        if silent := withdrawn & silent_addresses(topology, tables):
            try:
                await trio.to_thread.run_sync(abort_attempts, self._host.uid, silent)
            except OSError as exc:  # the requests wait for HAProxy's timeout
                log.warning("proxy-attempts-not-ended", reason=str(exc))

    async def _keep_loaded(self, probes: PortProbes) -> float:
        """Start, reload or stop HAProxy if that is needed; return the time of the next check."""
        if self._is_current():
            self._problem = ""
            self.requests.set_serving(is_serving=self.loaded is not None)
            return self._next_check if self.loaded else math.inf
        if trio.current_time() < self._next_load:
            return self._next_load
        try:
            async with self._loading:
                await (self._load(probes) if self._wanted.routes else self._retire())
        except SwarmletError as exc:
            problem = "; ".join(filter(None, (exc.message, exc.advice)))
            if problem != self._problem:
                log.warning("proxy-not-loaded", reason=problem)
            self._problem = problem
            self._next_load = trio.current_time() + self._backoff.delay()
            self.requests.set_serving(is_serving=await self.haproxy.find() is not None)
            return self._next_load
        self._backoff.reset()
        self._deaths.succeeded()
        return trio.current_time()

    def _is_current(self) -> bool:
        loaded = self.loaded
        wanted = self._wanted
        if loaded is None:
            return not wanted.routes and self._is_retired
        # The backend of a finished release does no harm.
        spare = {route.name for route in loaded.layout.routes if route.has_canaries}
        routes = tuple(
            r._replace(has_canaries=True) if r.name in spare else r for r in wanted.routes
        )
        return loaded.layout == wanted._replace(routes=routes) and all(
            slots.has_room(route, loaded.states[route.name], self._targets[route.service_id])
            for route in routes
        )

    async def _load(self, probes: PortProbes) -> None:
        layout = self._wanted
        is_reload = self.haproxy.running is not None
        if self._next_load == -math.inf:
            with trio.move_on_after(FIRST_PROBES):
                while probes.is_probing():  # noqa: ASYNC110 - a short wait, once
                    await trio.sleep(FIRST_PROBES / 30)
        states = {
            route.name: slots.new_state(
                route, self._usable(route.service_id, route.record.port, probes)
            )
            for route in layout.routes
        }
        self._is_retired = False
        health_fails = self._should_fail_health()
        files = config_files(layout, states, self._host, self._clients, health_fails=health_fails)
        files[LOGIN_SCRIPT] = _LOGIN_SCRIPT
        await self.requests.read()
        await self.count_health_checks()
        began = trio.current_time()
        load = partial(self.haproxy.load, files)
        running = await (self.access.around_load(load) if self.access else load())
        if layout.policies:
            routes, services = access.tightened(self._enforced, layout.policies)
            self._tightened = {
                (task.address, route.record.port)
                for route in layout.routes
                if route.name in routes
                for task in self._targets[route.service_id].tasks
            } | {(address, 0) for address, name in self._clients.items() if name in services}
        self.loaded = LoadedProxy(layout, states)
        self._health.set_answer(trio.current_time(), fails=health_fails)
        self._enforced = layout.policies
        self._loaded_clients = self._clients
        self.requests.on_loaded()
        self._reloads += is_reload
        pause = RELOAD_PAUSE + 2 * (trio.current_time() - began)  # tasks wait during a load
        self._next_load = max(self._next_load, began - (RELOAD_BURST - 1) * RELOAD_PAUSE) + pause
        log.info("proxy-loaded", pid=running.pid, routes=len(layout.routes))

    async def _retire(self) -> None:
        await self.haproxy.retire()
        self.loaded = None
        self._is_retired = True
