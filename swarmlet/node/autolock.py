"""Applies the cluster's autolock setting and unlock key to this manager's files.

A manager that was offline keeps the old unlock key until it has replicated the new one. A rotation
can be repeated after a crash: the keyring stores new keys before any file is sealed with them, and
deletes the old keys after the last file.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from swarmlet.errors import SwarmletError
from swarmlet.manager.manager import Manager
from swarmlet.runtime import log
from swarmlet.security.keyring import Keyring

#: Seconds between two attempts while no quorum confirms the current unlock key.
RETRY: Final = 1.0


class AutolockManager:
    """Keeps a manager's keyring in sync with the cluster's unlock key.

    ``seal`` encrypts the node's private key again, and ``reseal`` Raft's files. ``renew`` gets a
    new certificate, with a private key that was never stored unencrypted.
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
        with self._manager.replica.watch(lambda _, change: change.cluster) as watch:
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
        """Whether the keyring has finished rotating to the unlock key in the local replica."""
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
        # A replica that is catching up shows old unlock keys, which may be lost.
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
