"""This node's keys for encrypted networks: it generates, stores and rotates them.

The private keys are in one file that only its owner may read. Only public keys leave the node.
"""

import base64
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
import trio
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmlet.agent.core import key_rotation
from swarmlet.agent.core.key_rotation import RotationSchedule, RotationStep, TunnelKeyring
from swarmlet.errors import DiskFailed, SwarmletError
from swarmlet.model.forwarding import ForwardingTables, Reachability
from swarmlet.model.paths import name_some
from swarmlet.model.tunnels import TunnelKeys, lane_ports
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.plan.facts import LocalTunnel
from swarmlet.runtime import durable, fallback, log
from swarmlet.runtime.clock import Seconds, WallClock

FILE: Final = "tunnel-keys.json"

#: Seconds between checks: of the handshakes during a rotation; otherwise of the key's age, or of
#: whether the host now supports encryption.
ROTATION_POLL: Final = Seconds(5.0)
IDLE_POLL: Final = Seconds(60.0)


def new_tunnel_key() -> str:
    """A private key in WireGuard's format: base64 of the raw bytes."""
    return base64.b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()


def public_tunnel_key(private: str) -> str:
    """The public key of a private one. Raises ValueError if that is damaged."""
    key = X25519PrivateKey.from_private_bytes(base64.b64decode(private, validate=True))
    return base64.b64encode(key.public_key().public_bytes_raw()).decode()


class TunnelKeyManager:
    """Stores and rotates this node's WireGuard keys. Calls ``changed`` when public keys change."""

    def __init__(
        self,
        directory: Path,
        forwarder: Forwarder,
        changed: Callable[[], None],
        *,
        clock: WallClock,
        tables: Callable[[], ForwardingTables] = ForwardingTables,
        pace: RotationSchedule | None = None,
    ) -> None:
        self._file = directory / FILE
        self._forwarder = forwarder
        self._changed = changed
        self._clock = clock
        self._schedule = pace or RotationSchedule()
        self._ring: TunnelKeyring | None = None
        #: The public key of each private key in use.
        self._public_keys: dict[str, str] = {}
        self._last_error = ""
        self._stopped = False
        self._tables = tables
        #: Why an overdue rotation is blocked, or "".
        self.problem = ""

    @property
    def public(self) -> TunnelKeys | None:
        """The public keys for other nodes; None while this node cannot encrypt."""
        ring = self._ring
        if ring is None:
            return None
        first, second = (self._public_keys[key] if key else "" for key in ring.lanes)
        return TunnelKeys(lanes=(first, second), lane=ring.lane)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load or create the keys and rotate them, until cancelled or the node leaves."""
        await self._try_start()
        task_status.started()
        while True:
            busy = self._ring is not None and self._ring.lanes[self._ring.idle_lane]
            await trio.sleep(ROTATION_POLL if busy else IDLE_POLL)
            if self._stopped:
                return
            if self._ring is None:
                await self._try_start()
                continue
            try:
                await self.rotate_if_due()
            except SwarmletError as exc:
                self.problem = f"the tunnel key is not replaced: {exc.message}"
                log.warning("tunnel-keys-not-rotated", reason=exc.message)

    async def rotate_if_due(self) -> None:
        """Take the next step of the key rotation if it is due. Raises DiskFailed, TunnelFailed."""
        ring = self._ring
        now = self._clock()
        assert ring is not None
        handshakes = await self._forwarder.handshakes()
        tables = self._tables()
        ready = {p.number: p for p in tables.peers.values() if p.reach is Reachability.READY}
        previous = self.problem
        self.problem = ""
        match key_rotation.next_rotation_step(ring, handshakes, now, self._schedule, ready.keys()):
            case RotationStep.WAIT:
                return
            case RotationStep.BLOCKED:
                lacking = key_rotation.peers_without_key(ring, handshakes, now) & ready.keys()
                self.problem = (
                    "the tunnel key is not replaced: no handshake with "
                    f"{name_some([ready[n].hostname for n in lacking])} through "
                    f"{lane_ports(tables.data_port)[ring.idle_lane]}/udp of this node; "
                    "open that port in both directions"
                )
                if self.problem != previous:
                    log.warning("tunnel-keys-not-rotated", reason=self.problem)
                return
            case RotationStep.MAKE:
                ring = key_rotation.with_new_key(ring, new_tunnel_key(), now)
                log.info("tunnel-key-created", lane=ring.idle_lane)
            case RotationStep.SWITCH:
                ring = key_rotation.with_lane_switched(ring, now)
                log.info("tunnel-key-activated", lane=ring.lane)
            case RotationStep.FORGET:
                ring = key_rotation.without_old_key(ring)
                log.info("tunnel-key-deleted", lane=ring.idle_lane)
        await self._use(ring)

    def discard_keys(self) -> None:
        """Delete the keys and stop rotating them, when the node leaves."""
        self._stopped = True
        self._ring = None
        self._public_keys = {}
        fallback.remove(self._file)

    async def _try_start(self) -> None:
        error = await self._forwarder.encryption_unsupported_reason()
        if not error:
            try:
                saved = self._load()
                ring = saved or TunnelKeyring(lanes=(new_tunnel_key(), ""), since=self._clock())
                await self._use(ring, is_saved=saved is not None)
            except DiskFailed as exc:
                error = exc.message
        if error and error != self._last_error:
            log.info("encryption-unavailable", reason=error)
            self._forwarder.set_tunnel(None, {}, error)
        self._last_error = error

    def _load(self) -> TunnelKeyring | None:
        """Read the saved keys; None if the file is missing or damaged, which means new keys."""
        try:
            ring = msgspec.json.decode(self._file.read_bytes(), type=TunnelKeyring)
            if ring.lane in {0, 1} and ring.lanes[ring.lane]:
                for key in filter(None, ring.lanes):
                    public_tunnel_key(key)  # raises for a damaged key
                return ring
        except FileNotFoundError:
            return None
        except (OSError, msgspec.MsgspecError, ValueError) as exc:
            log.warning("tunnel-keys-damaged", reason=str(exc))
        return None

    async def _use(self, ring: TunnelKeyring, *, is_saved: bool = False) -> None:
        """Save the keys, apply them to the tunnels and announce them, unless they are discarded.

        Raises DiskFailed.
        """
        if not is_saved:  # a daemon that starts on a full disk must keep its tunnels
            await trio.to_thread.run_sync(
                durable.save_private_file, self._file, msgspec.json.encode(ring)
            )
        if self._stopped:  # discarded meanwhile
            self._file.unlink(missing_ok=True)
            return
        self._ring = ring
        self._public_keys = {key: public_tunnel_key(key) for key in ring.lanes if key}
        public = self.public
        assert public is not None
        private = dict(zip(public.lanes, ring.lanes, strict=True))
        self._forwarder.set_tunnel(LocalTunnel(public, warming=ring.coming), private)
        self._changed()
