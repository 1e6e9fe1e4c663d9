"""The route that turns the encryption of all traffic on or off."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api.work import Work
from swarmlet.model.api_routes import ApiBody, Audit, TypedRoute


class EncryptionRequest(ApiBody, frozen=True, kw_only=True):
    enabled: bool


CHANGE: Final = TypedRoute(
    "POST",
    "/swarmlet/encryption/change",
    Permission.ADMIN,
    EncryptionRequest,
    Work,
    "0.6",
    audit=Audit(shows=("Enabled",)),
)
