"""Opens and closes the ports for remote access, metrics and the web page, as the settings change.

The ports outlive a membership: a request to leave may arrive through one of them.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple

import trio

from swarmlet.config import DaemonConfig
from swarmlet.errors import InvalidInput, RestartNeeded, Unavailable
from swarmlet.features.daemon_ports.messages import (
    SETTINGS_WAIT,
    DaemonPortsRequest,
    DaemonPortState,
)
from swarmlet.model.daemon_ports import ADVERTISED, API_NAMES, OFF, BindAddress, DaemonPort
from swarmlet.node import addresses, transport
from swarmlet.runtime import log
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between two attempts to bind a port that is taken.
RETRY_SECONDS: Final = 5.0

#: Serves bound sockets until it is cancelled, and closes them.
PortServer = Callable[[list[trio.SocketListener]], Awaitable[None]]
Loader = Callable[[], Awaitable[None]]


class PortSettings(NamedTuple):
    """The cluster's labels, and the facts about this node that its ports depend on."""

    labels: Mapping[str, str] = {}
    is_manager: bool = False
    advertised_host: str = ""


class _OpenPort(NamedTuple):
    """A served port. ``names`` are those of its certificate, which is made anew if they change."""

    address: BindAddress
    names: tuple[str, ...]
    listeners: list[trio.SocketListener]
    scope: trio.CancelScope


class DaemonPortKeeper:
    """Opens and closes the daemon's optional ports. Local settings override the cluster's."""

    def __init__(self, config: DaemonConfig) -> None:
        self._config = config
        self._settings = PortSettings()
        self._open: dict[str, _OpenPort] = {}
        self._errors: dict[str, str] = {}
        #: The address at which a port's server has crashed, and the error, by the port's name.
        self._crashes: dict[str, tuple[BindAddress, str]] = {}
        self._states: dict[str, DaemonPortState] = {}
        #: The labels that ``_states`` reflect.
        self._applied: Mapping[str, str] = {}
        self._changed = Wakeup()
        self._pass_ended = Wakeup()

    def configure(self, settings: PortSettings) -> None:
        """Replace the settings. :meth:`run` applies them."""
        if settings != self._settings:
            self._settings = settings
            self._changed.set()

    @property
    def problem(self) -> str:
        """Why ports that should be open are not, or ""."""
        return "; ".join(f"{name}: {error}" for name, error in self._errors.items())

    def api_hosts(self) -> list[str]:
        """The names and addresses for the certificate of the API. Raises InvalidInput."""
        hosts = (
            *addresses.api_hosts(self._config.api_names),
            *API_NAMES.get(self._settings.labels, ()),
            self._settings.advertised_host,
        )
        return list(dict.fromkeys(filter(None, hosts)))

    async def report(self, request: DaemonPortsRequest, _caller: str) -> dict[str, DaemonPortState]:
        """Retry failed ports; return all states. Raises Unavailable until the labels arrive."""
        self._changed.set()
        with trio.move_on_after(SETTINGS_WAIT):
            await self._pass_ended.wait()
            while self._applied != request.labels:
                await self._pass_ended.wait()
            return self._states
        raise Unavailable(
            "has not received the setting: it has no connection to the leader, or the leader runs "
            "an older version"
        )

    async def run(
        self,
        servers: Mapping[DaemonPort, PortServer],
        loaders: Mapping[DaemonPort, Loader] | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled. Raises InvalidInput at the start if a locally set port fails.

        A port counts as open only when its loader, if it has one, has imported its server.
        """
        async with trio.open_nursery() as nursery:
            for port in filter(self._own_setting, servers):
                await self._apply(port, servers[port], nursery)
            task_status.started()
            while True:
                self._changed.clear()
                labels = self._settings.labels
                self._states = {
                    port.name: await self._try_apply(
                        port, server, nursery, (loaders or {}).get(port)
                    )
                    for port, server in servers.items()
                }
                self._applied = labels
                self._pass_ended.notify()
                with trio.move_on_after(RETRY_SECONDS if self._errors else float("inf")):
                    await self._changed.wait()

    def _own_setting(self, port: DaemonPort) -> str:
        return str(getattr(self._config, port.setting))

    def _desired_address(self, port: DaemonPort) -> BindAddress | None:
        """The IP address and port to listen on; None for a closed port. Raises InvalidInput."""
        if own := self._own_setting(port).removeprefix("tcp://"):
            if own == OFF:
                return None
            return BindAddress(*addresses.split_host_port(own, default=port.default_port))
        address = port.label.read(self._settings.labels)
        if address is None or (port.managers_only and not self._settings.is_manager):
            return None
        if address.host == ADVERTISED:
            return address._replace(host=self._settings.advertised_host)
        return address._replace(host=address.host and addresses.resolve_local(address.host))

    async def _try_apply(
        self, port: DaemonPort, server: PortServer, nursery: trio.Nursery, load: Loader | None
    ) -> DaemonPortState:
        is_own = bool(self._own_setting(port))
        try:
            address = await self._apply(port, server, nursery)
            if address and load:
                await load()
        except (InvalidInput, RestartNeeded) as exc:
            await self._close(port)
            if self._errors.get(port.name) != exc.message:
                log.warning("port-not-opened", port=port.name, reason=exc.message)
            self._errors[port.name] = exc.message
            return DaemonPortState(error=exc.message, is_own=is_own)
        self._errors.pop(port.name, None)
        return DaemonPortState(
            address=addresses.join_host_port(*address) if address else "", is_own=is_own
        )

    async def _apply(
        self, port: DaemonPort, server: PortServer, nursery: trio.Nursery
    ) -> BindAddress | None:
        """Open, move or close a port, and return its address. Raises InvalidInput."""
        address = self._desired_address(port)
        names = API_NAMES.get(self._settings.labels, ()) if port.managers_only else ()
        if (crash := self._crashes.pop(port.name, None)) and crash[0] == address:
            self._crashes[port.name] = crash
            raise InvalidInput(
                f"its server has failed ({crash[1]}); repair that, and restart swarmletd"
            )
        current = self._open.get(port.name)
        if current is not None and (current.address, current.names) == (address, names):
            return address
        await self._close(port)
        if address is not None:
            if port.managers_only:
                self.api_hosts()  # with a bad name, every handshake would fail
            listeners = await transport.bind(*address, option=port.label.flag)
            opened = self._open[port.name] = _OpenPort(
                address, names, listeners, trio.CancelScope()
            )
            nursery.start_soon(self._serve, port, server, opened)
            log.info("port-opened", port=port.name, address=addresses.join_host_port(*address))
        return address

    async def _close(self, port: DaemonPort) -> None:
        """Stop a port's server, and wait until its sockets are closed. Its requests may drain."""
        if (current := self._open.pop(port.name, None)) is not None:
            current.scope.cancel()
            is_open = True
            while is_open:  # for a few rounds of the event loop
                await trio.lowlevel.checkpoint()
                is_open = any(listener.socket.fileno() >= 0 for listener in current.listeners)
            log.info("port-closed", port=port.name)

    async def _serve(self, port: DaemonPort, server: PortServer, opened: _OpenPort) -> None:
        try:
            with opened.scope:
                await server(opened.listeners)
        except Exception as exc:  # raised, it would end all managers, and again after each start
            log.exception("port-server-failed", port=port.name)
            self._crashes[port.name] = opened.address, f"{type(exc).__name__}: {exc}"
            self._changed.set()
        finally:
            for listener in opened.listeners:  # a server that is cancelled early has not taken all
                listener.socket.close()
