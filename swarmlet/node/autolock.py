"""A manager's keys follow the lock of its cluster: on, off, or with another unlock key.

The cluster's state names the unlock key. A manager that was away has the old one on its disk until
it has learned the new one. Each step is done again if it was interrupted, and in this order: the
keyring names new keys before a file is sealed with them, and forgets the old ones after the last.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import structlog
import trio

from swarmlet.errors import SwarmletError
from swarmlet.manager.manager import Manager
from swarmlet.security.keyring import Keyring

log = structlog.get_logger()

#: Seconds between two tries while no quorum confirms which unlock key is the present one.
RETRY: Final = 1.0


class AutolockManager:
    """Keeps one manager's keyring in line.

    ``seal`` seals the node's private key anew, ``reseal`` Raft's files; ``renew`` gets the node a
    fresh certificate, with a private key that never lay open.
    """

    def __init__(
        self,
        keyring: Keyring,
        manager: Manager,
        *,
        seal: Callable[[], None],
        reseal: Callable[[bytes], Awaitable[None]],
        renew: Callable[[], Awaitable[None]],
    ) -> None:
        self._keyring = keyring
        self._manager = manager
        self._seal = seal
        self._reseal = reseal
        self._renew = renew

    async def run(self) -> None:
        """Follow the cluster until cancelled."""
        with self._manager.replica.watch() as watch:
            while True:
                await watch.wait()
                watch.take()
                try:
                    await self._follow()
                except SwarmletError as exc:
                    log.warning("autolock-change-delayed", reason=exc.message)
                    await trio.sleep(RETRY)
                    watch.wake()

    def is_in_sync(self) -> bool:
        """Whether this manager is locked as its cluster wants it, as far as is known here."""
        return (
            self._keyring.previous_keys is None and self._desired_key() == self._keyring.unlock_key
        )

    def _desired_key(self) -> str:
        cluster = self._manager.replica.view.cluster
        return self._keyring.unlock_key if cluster is None else cluster.unlock_key

    async def _follow(self) -> None:
        if self._keyring.previous_keys is not None:
            await self._finish()
        if self.is_in_sync():
            return
        # A replica that catches up shows unlock keys of long ago, which nobody may have any more.
        await self._manager.proposer.barrier()
        if self.is_in_sync():
            return
        self._keyring.rotate(self._desired_key())
        await self._finish()

    async def _finish(self) -> None:
        self._seal()
        await self._reseal(self._keyring.keys.raft)
        if self._keyring.unlock_key:
            await self._renew()
        self._keyring.finish_rotation()
        log.info("autolock-changed", locked=bool(self._keyring.unlock_key))
