"""The routes of the TCP API's clients: their certificates and rights."""

from typing import Annotated, Final

from msgspec import UNSET, UnsetType

from swarmlet.model.access.roles import ClientRole, Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, Nothing, TypedRoute


class CertificateRequest(ApiBody, frozen=True, kw_only=True):
    signing_request: str = ""
    #: In nanoseconds; 0 for the default.
    life: int = 0


class NewClient(CertificateRequest, frozen=True, kw_only=True):
    name: str = ""
    role: Annotated[str, documented_as(ClientRole)] = ClientRole.ADMIN.value
    stacks: tuple[str, ...] = ()
    deploy_only: bool = False


class ClientChange(ApiBody, frozen=True, kw_only=True):
    """A change to the rights of an API client.

    An absent field keeps its value. ``Stacks`` replaces all stacks; then ``AddStacks`` and
    ``RemoveStacks`` apply.
    """

    role: str = ""
    stacks: tuple[str, ...] | None = None
    add_stacks: tuple[str, ...] = ()
    remove_stacks: tuple[str, ...] = ()
    deploy_only: bool | None = None
    revoke_earlier: bool = False


class CertificateTimes(ApiBody, frozen=True, kw_only=True):
    created_at: str
    expires_at: str
    last_used_at: str | None = None


class ClientReport(ApiBody, frozen=True, kw_only=True):
    """A client of the TCP API, with its rights and its newest certificate."""

    name: str
    #: Absent before 0.3, when every client was an admin.
    role: Annotated[str | UnsetType, documented_as(ClientRole)] = UNSET
    stacks: tuple[str, ...] = ()
    serial: str = ""
    #: Absent before 0.4, which had no such limit.
    deploy_only: bool | UnsetType = UNSET
    created_at: str
    expires_at: str
    last_used_at: str | None = None
    #: Its other certificates that are still valid.
    earlier: tuple[CertificateTimes, ...] = ()
    expired: bool
    #: The CA that has signed it was replaced.
    void: bool


class ChangedClient(ClientReport, frozen=True, kw_only=True):
    warnings: tuple[str, ...] = ()


class SignedClient(ClientReport, frozen=True, kw_only=True):
    """A client with its new certificate and the cluster's CA, both in PEM."""

    certificate: str
    ca: str


class CreatedClient(SignedClient, frozen=True, kw_only=True):
    warnings: tuple[str, ...] = ()


class CallerReport(ApiBody, frozen=True, kw_only=True):
    """The name and the rights of the caller.

    The times are present only if the caller has a client certificate.
    """

    #: "" on the local socket.
    name: str
    role: Annotated[str, documented_as(ClientRole)]
    stacks: tuple[str, ...] = ()
    created_at: str | UnsetType = UNSET
    expires_at: str | UnsetType = UNSET
    last_used_at: str | UnsetType | None = UNSET
    deploy_only: bool | UnsetType = UNSET


_ADMIN: Final = Permission.ADMIN
_CLIENT: Final = "/swarmlet/clients/{id}"

LIST: Final = TypedRoute("GET", "/swarmlet/clients", _ADMIN, Nothing, list[ClientReport], "0.1")
CREATE: Final = TypedRoute(
    "POST", "/swarmlet/clients/create", _ADMIN, NewClient, CreatedClient, "0.1", 201
)
UPDATE: Final = TypedRoute("POST", f"{_CLIENT}/update", _ADMIN, ClientChange, ChangedClient, "0.3")
RENEW: Final = TypedRoute(
    "POST", f"{_CLIENT}/renew", _ADMIN, CertificateRequest, SignedClient, "0.4"
)
REMOVE: Final = TypedRoute("DELETE", _CLIENT, _ADMIN, Nothing, Nothing, "0.1", 204)
WHOAMI: Final = TypedRoute("GET", "/swarmlet/whoami", Permission.VIEW, Nothing, CallerReport, "0.3")
