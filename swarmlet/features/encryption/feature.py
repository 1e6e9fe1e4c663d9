"""``/swarmlet/encryption``: records whether the leader is to turn encryption on or off."""

from typing import Final

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routes.service_history import identify_author
from swarmlet.api.routing import typed_route
from swarmlet.control.encryption import begin_change
from swarmlet.control.work.cluster import encryption_work
from swarmlet.errors import NotSupported
from swarmlet.features.base import Feature
from swarmlet.model import capabilities
from swarmlet.model.api.encryption import CHANGE, EncryptionRequest
from swarmlet.model.api.work import Work
from swarmlet.model.encryption import Encryption
from swarmlet.model.encryption_changes import ROW
from swarmlet.runtime.backoff import retry_on_conflict


async def change_encryption(call: ApiCall, request: EncryptionRequest) -> Work:
    """Let the leader turn encryption on or off."""
    goal = Encryption.ON if request.enabled else Encryption.OFF

    async def begin() -> Work:
        view = await fresh_view(call)
        if not view.supports(capabilities.STAGED_ENCRYPTION):
            raise NotSupported(
                "a manager with an older release of swarmlet cannot go through the stages itself",
                advice="upgrade swarmlet on all managers",
            )
        author = await identify_author(call)
        command = begin_change(view, goal, author, call.backend.now())
        change = command.change if command else view.encryption_changes[ROW]
        if command:
            await call.backend.propose(command)
        return encryption_work(change, change.stage)

    return await retry_on_conflict(begin)


ENCRYPTION: Final = Feature(routes=(typed_route(CHANGE, change_encryption),))
