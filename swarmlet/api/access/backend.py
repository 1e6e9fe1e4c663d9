"""The daemon as the handlers of a viewer's or a deployer's request see it."""

from typing import Final, cast

from swarmlet.api.access.messages import visible_message
from swarmlet.api.access.ownership import require_own_command
from swarmlet.api.access.view import ScopedView
from swarmlet.api.backend import Backend
from swarmlet.errors import FailedPrecondition, InvalidInput, NotAllowed
from swarmlet.model.access.roles import Caller
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import StoreView

#: The members of :class:`Backend` that handlers use unchanged. Any other one is refused.
_SHARED: Final = frozenset(
    {
        *("local_state", "now", "new_id", "stale_reason", "has_lease", "barrier", "changes"),
        *("raft_status", "manager_health", "event_log", "own_events", "service_notes"),
        *("part", "nodes", "engine_of", "listeners"),
    }
)


class ScopedBackend:
    """Filters the state that a caller reads, and refuses writes outside of its stacks."""

    def __init__(self, backend: Backend, caller: Caller) -> None:
        self._backend = backend
        self._caller = caller
        self._view: ScopedView | None = None

    def __getattr__(self, name: str) -> object:
        if name not in _SHARED:
            raise NotAllowed(f"client {self._caller.name} may not use {name}: it is no admin")
        return getattr(self._backend, name)

    def view(self) -> StoreView:
        """The state that the caller sees. Raises NotASwarmManager."""
        source = self._backend.view()
        if self._view is None or self._view.source is not source:
            self._view = ScopedView(source, self._caller)
        elif self._view.index != source.index:
            self._view.refresh()
        return self._view

    async def propose(self, *commands: AnyCommand) -> None:
        """Commit commands that change only the caller's stacks. Raises NotAllowed for others."""
        for command in commands:
            require_own_command(self._backend.view(), self._caller, command)
        try:
            await self._backend.propose(*commands)
        except (FailedPrecondition, InvalidInput) as exc:
            message = visible_message(self._backend.view(), self._caller, exc)
            raise type(exc)(message, advice=exc.advice) from exc


def backend_for(backend: Backend, caller: Caller) -> Backend:
    """The daemon with a caller's rights; for an admin, the daemon itself."""
    return backend if caller.is_admin else cast("Backend", ScopedBackend(backend, caller))
