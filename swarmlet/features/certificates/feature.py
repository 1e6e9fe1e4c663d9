"""The parts of the certificates of routes."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routing import ADMIN, VIEW, LazyHandlers, routes
from swarmlet.features.base import Feature
from swarmlet.features.certificates.node import CertificateReceiver

if TYPE_CHECKING:
    from swarmlet.features.certificates import routes as handlers
else:
    handlers = LazyHandlers("swarmlet.features.certificates.routes", on_managers=True)

ROUTES: Final = routes(
    ("GET", "/swarmlet/certificates", VIEW, handlers.list_certificates),
    ("GET", "/swarmlet/certificates/root", VIEW, handlers.root_certificate),
    ("POST", "/swarmlet/certificates/{host}/retry", ADMIN, handlers.retry_order),
    ("POST", "/swarmlet/certificates/{host}/renew", ADMIN, handlers.renew_certificate),
)

CERTIFICATES: Final = Feature(routes=ROUTES, node=CertificateReceiver)
