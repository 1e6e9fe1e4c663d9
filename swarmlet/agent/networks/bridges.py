"""The engine's local copies of cluster networks: one bridge network for each that is used here."""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.engine.client import Engine
from swarmlet.engine.core import networks
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.errors import EngineError, EngineRulesGone, EngineUnavailable, ForwardingFailed
from swarmlet.model.forwarding import NetworkRecord
from swarmlet.model.json_types import JsonObject
from swarmlet.net.forwarder import Forwarder
from swarmlet.runtime import log

#: The message in ``network doctor`` and in the list of problems.
RULES_GONE: Final = (
    "the Docker Engine's firewall rules were removed: ports that the engine publishes may not "
    "answer, and it may fail to create networks"
)


def _with_local_mtu(record: NetworkRecord, network: JsonObject) -> NetworkRecord:
    """Fill in a network record's missing MTU from the engine's network, to match its ports."""
    mtu = networks.network_mtu(network)
    return replace(record, mtu=int(mtu)) if mtu.isdecimal() and not record.mtu else record


class BridgeManager:
    """Creates the engine's local copies of cluster networks on demand, and removes stale ones."""

    def __init__(self, engine: Engine, forwarder: Forwarder) -> None:
        self._engine = engine
        self._forwarder = forwarder
        self._creation_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._last_refused = False  # the last create failed for lack of the engine's firewall rules
        #: The error of each network that the engine failed to create.
        self._creation_errors: dict[str, str] = {}
        #: Networks whose bridges exist but are not configured yet.
        self._unconfigured: set[str] = set()

    async def ensure_local_network(
        self, record: NetworkRecord, get_networks: Callable[[], Mapping[str, NetworkRecord]]
    ) -> str:
        """Return the engine's ID of a network's local copy, and create the copy if needed.

        ``get_networks`` returns the current networks of the cluster. Raises EngineError,
        EngineRulesGone, EngineUnavailable, ForwardingFailed.
        """
        async with self._creation_locks[record.id]:
            return await self._find_or_create(record, get_networks)

    async def _find_or_create(
        self, record: NetworkRecord, get_networks: Callable[[], Mapping[str, NetworkRecord]]
    ) -> str:
        bridge = self._forwarder.bridge(record)
        for network in await self._engine.list_local_networks():
            if networks.network_matches(network, record, bridge.name):
                if await self._is_outdated(network, record, bridge.mtu):
                    await self._remove(network)
                    continue
                await self._configure(_with_local_mtu(record, network))
                return str(network["Id"])
            other = get_networks().get(network["Labels"][NETWORK_LABEL])
            if other is record:
                await self._remove(network)
            elif other is None and networks.network_collides(network, record):
                await self._remove_predecessor(network)
        if not (await self._engine.dialect()).makes_bridges:
            # An engine may refuse a subnet that the host has, so the bridge comes after the copy.
            # There is a bridge here if a user has removed the copy.
            await self._remove_bridge(record.id)
        try:
            created = await self._create(record, bridge.name, bridge.mtu)
        except EngineRulesGone:
            self._last_refused = True
            # The engine would leave the bridge behind, and later treat it as foreign.
            await self._remove_bridge(record.id)
            raise
        except EngineError as exc:
            summary = f"network {record.name} ({record.subnet}) cannot be made on this node"
            self._creation_errors[record.id] = f"{summary}: {exc.message}"
            raise EngineError(self._creation_errors[record.id], status=exc.status) from exc
        self._creation_errors.pop(record.id, None)
        self._last_refused = False
        log.info("network-created", network=record.name, bridge=bridge.name)
        self._unconfigured.add(record.id)
        await self._configure(record)
        return created

    async def _remove_predecessor(self, network: JsonObject) -> None:
        """Remove the copy of a deleted network, whose name or subnet a new one has.

        Its last containers may still be on their way out. A task that failed for that might never
        be restarted, so this raises EngineUnavailable, and the task waits.
        """
        try:
            await self._remove(network)
        except EngineError as exc:
            summary = f"the removed network {network['Name']} is still in use on this node"
            raise EngineUnavailable(f"{summary}: {exc.message}") from exc

    async def _create(self, record: NetworkRecord, bridge: str, mtu: int) -> str:
        """Create a local copy, under another name if a network of the engine has its name."""
        if record.attachable and await self._engine.is_in_swarm():
            # An engine that leaves its Swarm disconnects all containers of attachable networks.
            record = replace(record, attachable=False)
        try:
            return await self._engine.create_local_network(record, bridge=bridge, mtu=mtu)
        except EngineError as exc:
            if exc.status >= 500 or not await self._engine.has_foreign_network(record.name):
                raise
        renamed = replace(record, name=record.name + networks.BESIDE_SWARM)
        return await self._engine.create_local_network(renamed, bridge=bridge, mtu=mtu)

    async def _is_outdated(self, network: JsonObject, record: NetworkRecord, mtu: int) -> bool:
        """Whether a local network has the wrong MTU and no container, and so can be replaced.

        Version 0.1 ignored the MTU option. A copy in use must stay: containers refer to its ID.
        """
        if not record.mtu or networks.network_mtu(network) == str(mtu):
            return False
        return not await self._engine.containers(networks=(str(network["Id"]), record.name))

    async def _ensure_bridge(self, record: NetworkRecord) -> None:
        """Create a missing bridge, as after a boot, unless the engine creates its own bridges."""
        if not (await self._engine.dialect()).makes_bridges and await self._forwarder.ensure_bridge(
            record
        ):
            self._unconfigured.add(record.id)

    async def _remove(self, network: JsonObject) -> None:
        """Remove a network from the engine, and its bridge too if swarmlet created the bridge."""
        await self._engine.remove_network(str(network["Id"]))
        if not (await self._engine.dialect()).makes_bridges:
            await self._remove_bridge(network["Labels"][NETWORK_LABEL])

    async def _remove_bridge(self, network_id: str) -> None:
        with contextlib.suppress(ForwardingFailed):
            await self._forwarder.remove_bridge(network_id)

    async def _configure(self, record: NetworkRecord) -> None:
        await self._ensure_bridge(record)
        if record.id in self._unconfigured:
            await self._forwarder.configure_bridge(record)
            self._unconfigured.discard(record.id)

    async def _restore(self, record: NetworkRecord) -> None:
        """Recreate a local network's bridge after a boot, so that plain containers can start."""
        lock = self._creation_locks[record.id]
        if not (await self._engine.dialect()).makes_bridges and not lock.locked():
            async with lock:
                await self._configure(record)

    async def prune(self, get_networks: Callable[[], Mapping[str, NetworkRecord]]) -> bool:
        """Remove the local copies of deleted networks. Returns whether one is still in use.

        A task's container may outlive the records of its network. ``get_networks`` is called after
        the engine has answered, so that networks created meanwhile stay.
        """
        in_use = False
        for network in await self._engine.list_local_networks():
            network_id = network["Labels"][NETWORK_LABEL]
            if record := get_networks().get(network_id):
                await self._restore(_with_local_mtu(record, network))
                continue
            try:
                # A node that joins again has the copies before it has their records. Without the
                # lock, its first task could be given a copy that is being removed.
                async with self._creation_locks[network_id]:
                    if network_id not in get_networks():
                        await self._remove(network)
            except (EngineError, EngineRulesGone) as exc:
                log.info("network-not-removed", network=network["Name"], reason=exc.message)
                in_use = True
        self._drop_removed(get_networks())
        return in_use

    def _drop_removed(self, retained_ids: Collection[str]) -> None:
        for ident in [i for i, lock in self._creation_locks.items() if not lock.locked()]:
            if ident not in retained_ids:
                del self._creation_locks[ident]
        self._creation_errors = {
            ident: reason
            for ident, reason in self._creation_errors.items()
            if ident in retained_ids
        }
        self._unconfigured.intersection_update(retained_ids)

    def firewall_problem(self) -> str:
        """A message if the engine's own firewall rules are missing, else ""."""
        rules_missing = self._last_refused and not self._forwarder.engine_has_rules
        return RULES_GONE if rules_missing or self._forwarder.engine_rules_gone else ""

    def failed_networks(self, network_ids: Collection[str]) -> tuple[str, ...]:
        """The errors of those of the given networks that the engine failed to create."""
        return tuple(
            reason for ident, reason in self._creation_errors.items() if ident in network_ids
        )
