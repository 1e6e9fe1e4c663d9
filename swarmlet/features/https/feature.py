"""HTTPS: each node's proxy, the certificates, and the status and the load of routes."""

from typing import Final

from swarmlet.api.routing import routes, typed_route
from swarmlet.features.base import Feature
from swarmlet.features.https.certificates import routes as certificates
from swarmlet.features.https.certificates.lego_check import LegoChecker
from swarmlet.features.https.certificates.node import CertificateReceiver
from swarmlet.features.https.proxy.node import ProxyNode
from swarmlet.features.https.statistics import RouteStatistics
from swarmlet.features.https.status import routes as status
from swarmlet.features.https.status.node import RouteChecker
from swarmlet.model.api import https, nodes

ROUTES: Final = routes(
    typed_route(https.CERTIFICATES, certificates.list_certificates),
    typed_route(https.ROOT, certificates.root_certificate),
    typed_route(https.CHECK_DNS, certificates.check_dns),
    typed_route(https.RETRY, certificates.retry_order),
    typed_route(https.RENEW, certificates.renew_certificate),
    typed_route(https.ROUTES, status.list_routes),
    typed_route(https.PROXY, status.show_proxy),
    typed_route(nodes.VISITORS, status.show_visitors),
)

HTTPS: Final = Feature(
    ROUTES, (CertificateReceiver, LegoChecker, ProxyNode, RouteStatistics, RouteChecker)
)
