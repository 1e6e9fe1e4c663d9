"""The API routes that report on HTTP routes and certificates, never with private keys."""

from typing import Annotated, Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, ApiQuery, Nothing, TypedRoute
from swarmlet.model.https.acme_settings import LegoVerdict
from swarmlet.model.https.reports import CertificateState, RoutesReport


class RoutesQuery(ApiQuery, frozen=True):
    service: str = ""
    #: None for all stacks; "" for the services outside of any.
    stack: str | None = None


class ListedCertificate(ApiBody, frozen=True, kw_only=True):
    host: str
    state: Annotated[str, documented_as(CertificateState)]
    message: str
    source: str
    issuer: str
    fingerprint: str
    expires_at: str | None
    renew_at: str | None


class RootCertificate(ApiBody, frozen=True, kw_only=True):
    #: In PEM.
    certificate: str


class DnsCheckQuery(ApiQuery, frozen=True):
    #: One DOMAIN=PROVIDER:SECRET.
    dns: str = ""
    image: str = ""


class OrderedName(ApiBody, frozen=True, kw_only=True):
    #: The name whose order is due: the wildcard, for a name that uses its certificate.
    host: str = ""


_VIEW: Final = Permission.VIEW
_ADMIN: Final = Permission.ADMIN
_ALL: Final = "/swarmlet/certificates"
_ONE: Final = _ALL + "/{host}"

ROUTES: Final = TypedRoute("GET", "/swarmlet/routes", _VIEW, RoutesQuery, RoutesReport, "0.3")
PROXY: Final = TypedRoute("GET", "/swarmlet/proxy", _VIEW, Nothing, RoutesReport, "0.3")
CERTIFICATES: Final = TypedRoute("GET", _ALL, _VIEW, Nothing, list[ListedCertificate], "0.3")
ROOT: Final = TypedRoute("GET", f"{_ALL}/root", _VIEW, Nothing, RootCertificate, "0.3")
CHECK_DNS: Final = TypedRoute(
    "POST", f"{_ALL}/check-dns", _ADMIN, DnsCheckQuery, dict[str, LegoVerdict], "0.5"
)
RETRY: Final = TypedRoute("POST", f"{_ONE}/retry", _ADMIN, Nothing, OrderedName, "0.3")
RENEW: Final = TypedRoute("POST", f"{_ONE}/renew", _ADMIN, Nothing, OrderedName, "0.3")
