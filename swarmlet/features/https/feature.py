"""HTTPS: each node's proxy, the certificates, and the status and the load of routes."""

from typing import Final

from swarmlet.api.routing import ADMIN, VIEW, routes
from swarmlet.features.base import Feature
from swarmlet.features.https.certificates import routes as certificates
from swarmlet.features.https.certificates.lego_check import LegoChecker
from swarmlet.features.https.certificates.node import CertificateReceiver
from swarmlet.features.https.proxy.node import ProxyNode
from swarmlet.features.https.statistics import RouteStatistics
from swarmlet.features.https.status import routes as status
from swarmlet.features.https.status.node import RouteChecker

ROUTES: Final = routes(
    ("GET", "/swarmlet/certificates", VIEW, certificates.list_certificates),
    ("GET", "/swarmlet/certificates/root", VIEW, certificates.root_certificate),
    ("POST", "/swarmlet/certificates/check-dns", ADMIN, certificates.check_dns),
    ("POST", "/swarmlet/certificates/{host}/retry", ADMIN, certificates.retry_order),
    ("POST", "/swarmlet/certificates/{host}/renew", ADMIN, certificates.renew_certificate),
    ("GET", "/swarmlet/routes", VIEW, status.list_routes),
    ("GET", "/swarmlet/proxy", VIEW, status.show_proxy),
    ("GET", "/swarmlet/nodes/{id}/visitors", ADMIN, status.show_visitors),
)

HTTPS: Final = Feature(
    ROUTES, (CertificateReceiver, LegoChecker, ProxyNode, RouteStatistics, RouteChecker)
)
