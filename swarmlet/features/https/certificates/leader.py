"""The leader's task for certificates."""

from collections.abc import Iterator
from functools import partial
from typing import Final

import trio

from swarmlet.control.https.certificate_status import certificate_status
from swarmlet.features.base import FeatureContext
from swarmlet.features.https.certificates.delivery import CertificateCourier
from swarmlet.features.https.certificates.lego_programs import lego_programs
from swarmlet.features.https.certificates.orderer import CertificateOrderer
from swarmlet.features.https.certificates.rows import CertificateRows
from swarmlet.features.https.certificates.signer import CertificateSigner
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.https.reports import CertificateState
from swarmlet.model.node_faults import Fault, Faults
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime.clock import SECOND
from swarmlet.state.store import ChangeSet, StoreView

EXPIRY: Final = Metric(
    "swarmlet_route_certificate_expiry_timestamp_seconds",
    "When the served certificate of a route's name expires (leader only).",
    ("host",),
)
READY: Final = Metric(
    "swarmlet_route_certificate_ready",
    "1 if a name has the certificate that its routes ask for (leader only).",
    ("host",),
)
FAILURES: Final = Metric(
    "swarmlet_route_certificate_failures",
    "Failed attempts in a row to order a name's certificate (leader only).",
    ("host",),
)
NODES_BEHIND: Final = Metric(
    "swarmlet_route_certificate_nodes_behind",
    "Live proxy nodes whose last delivery of certificates failed (leader only).",
)


class CertificateLeader(LeaderTask):
    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._rows = rows = CertificateRows(leader, node.acme_directory)
        self.courier = CertificateCourier(rows, node.nodes, leader.format_of)
        ca_file = node.directory / "acme-ca.pem"
        self._orderer = CertificateOrderer(
            rows, leader.now, self.courier.is_answered, ca_file, partial(lego_programs, node)
        )
        self._signer = CertificateSigner(rows, leader.now, self._orderer.now)
        self.courier.on_progress = self._orderer.changed.set

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        """Wake the signer, the orderer and the courier if a state change affects them."""
        if not (view.routes or view.certificates):
            return
        if change.cluster or change.of(view.routes) or change.of(view.certificates):
            self._signer.changed.set()
            self._orderer.changed.set()
        if change.cluster or change.nodes or change.of(view.certificates):
            self.courier.changed.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for part in (self._signer, self._orderer, self.courier):
                if part is self._orderer and self._rows.view.is_rehearsal:
                    continue  # it would use up the CA's limits, and change records in DNS
                part.changed.set()
                nursery.start_soon(part.run)

    def faults(self) -> Faults:
        return {Fault.ROUTE_CERTIFICATES: self.courier.lasting_error()}

    def metrics(self) -> Iterator[MetricSample]:
        """The expiry, the state and the failures of each name with a route."""
        rows = [(host, row) for host, row in self._rows.view.certificates.items() if row.source]
        for host, row in rows:
            status = certificate_status(self._rows.view, host)
            is_ready = status.state in {CertificateState.READY, CertificateState.WARNING}
            failure = row.failure if row.failure and row.failure.directory == row.source else None
            yield MetricSample(EXPIRY, status.expires_at / SECOND, (host,))
            yield MetricSample(READY, int(is_ready), (host,))
            yield MetricSample(
                FAILURES, failure.refusals + failure.outages if failure else 0, (host,)
            )
        if rows:
            yield MetricSample(NODES_BEHIND, len(self.courier.errors()))
