"""Keeps the state that a survey has opened, so that the restore need not read it again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.api.backend import Lifecycle
from swarmlet.model.recovery import RecoveryRequest

if TYPE_CHECKING:
    from swarmlet.features.recovery.opening import OpenedBackup

#: Seconds for which a state is kept. It has the cluster's secrets, and the restore may never come.
KEPT_FOR: Final = 60.0


class _Kept(NamedTuple):
    request: RecoveryRequest
    opened: OpenedBackup
    #: Cancelling it ends the wait for the expiry.
    timer: trio.CancelScope


#: By daemon, since a simulation has several in one process.
_kept: Final[dict[Lifecycle, _Kept]] = {}


def keep(daemon: Lifecycle, request: RecoveryRequest, opened: OpenedBackup) -> None:
    """Remember the state that a request has opened, in place of an earlier one."""
    _remove(daemon)
    if opened.chosen is None:
        return  # the state of a file comes with each request, already decrypted
    exact = replace(_without_addresses(request), backup=opened.chosen.id)
    timer = trio.CancelScope()
    _kept[daemon] = _Kept(exact, opened, timer)
    trio.lowlevel.spawn_system_task(_expire, daemon, timer)


def take(daemon: Lifecycle, request: RecoveryRequest) -> OpenedBackup | None:
    """Forget the kept state, and return it if this request would open the very same."""
    kept = _remove(daemon)
    # All fields count: another password must not get the state, and the options have changed it.
    if kept and kept.request == _without_addresses(request):
        return kept.opened
    return None


def _without_addresses(request: RecoveryRequest) -> RecoveryRequest:
    """The client chooses the addresses after the survey, and they do not change the state."""
    return replace(request, listen_addr="", advertise_addr="")


def _remove(daemon: Lifecycle) -> _Kept | None:
    kept = _kept.pop(daemon, None)
    if kept:
        kept.timer.cancel()
    return kept


async def _expire(daemon: Lifecycle, timer: trio.CancelScope) -> None:
    with timer:
        await trio.sleep(KEPT_FOR)
        _remove(daemon)
