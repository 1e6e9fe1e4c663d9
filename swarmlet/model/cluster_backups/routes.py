"""The route by which ``backup enable`` says that it has printed the password."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, Nothing, TypedRoute


class PasswordReceipt(ApiBody, frozen=True, kw_only=True):
    #: Somebody may have chosen another place since, which has another password.
    place: str


CONFIRM: Final = TypedRoute(
    "POST", "/swarmlet/cluster-backups/confirm", Permission.ADMIN, PasswordReceipt, Nothing, "0.6"
)
