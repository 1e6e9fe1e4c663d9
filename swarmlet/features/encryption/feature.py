"""``/swarmlet/encryption``: takes the goal for the leader, and reports how far that is."""

from typing import Final

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routes.service_history import identify_author
from swarmlet.api.routing import typed_route
from swarmlet.control.encryption import begin_change
from swarmlet.control.forwarding import cluster_encryption
from swarmlet.errors import NotSupported
from swarmlet.features.base import Feature
from swarmlet.model.api_routes import Nothing
from swarmlet.model.encryption import Encryption
from swarmlet.model.encryption_changes import (
    CHANGE,
    PROGRESS,
    EncryptionProgress,
    EncryptionRequest,
)
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state import formats
from swarmlet.state.encryption import latest_change


async def change_encryption(call: ApiCall, request: EncryptionRequest) -> Nothing:
    """``POST /swarmlet/encryption/change``: let the leader turn encryption on or off."""
    goal = Encryption.ON if request.enabled else Encryption.OFF

    async def begin() -> None:
        view = await fresh_view(call)
        if view.format < formats.V0_6:
            raise NotSupported(
                "a manager with an older release of swarmlet cannot go through the stages itself",
                advice="upgrade swarmlet on all managers",
            )
        if command := begin_change(view, goal, await identify_author(call), call.backend.now()):
            await call.backend.propose(command)

    await retry_on_conflict(begin)
    return Nothing()


async def inspect_encryption(call: ApiCall, _: Nothing) -> EncryptionProgress:
    """``GET /swarmlet/encryption``: the stage of the encryption of all traffic, and its goal."""
    view = await fresh_view(call)
    # A manager without a quorum would say for ever that the change is under way.
    for reason in filter(None, (call.backend.stale_reason(), *call.stale_reasons)):
        raise reason
    stage = cluster_encryption(view).text
    change = latest_change(view)
    if change is None:
        return EncryptionProgress(stage=stage)
    goal = change.goal.text if change.is_open else ""
    return EncryptionProgress(stage=stage, goal=goal, failure=change.failure, advice=change.advice)


ENCRYPTION: Final = Feature(
    routes=(typed_route(CHANGE, change_encryption), typed_route(PROGRESS, inspect_encryption))
)
