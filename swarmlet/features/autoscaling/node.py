"""Fetches scaling reports from the leader, the only node that has them."""

from contextlib import suppress
from typing import Final

import trio

from swarmlet.errors import SwarmletError
from swarmlet.features.autoscaling.leader import Autoscaler
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model import autoscaling
from swarmlet.model.autoscaling import ScalingReport
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.rpc.calls import ScalingRequest, ScalingResponse
from swarmlet.rpc.legacy import SCALING

#: Timeout in seconds for the leader's report. ``service why`` must also work without a leader.
REPORT_TIMEOUT: Final = 1.0


class ScalingReports(NodePart):
    """Serves scaling reports on the leader, and adds them to ``service why``."""

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        context.nodes.handle(SCALING, self._report)

    async def _report(self, request: ScalingRequest, _caller: str) -> ScalingResponse:
        autoscaler = self._context.leader_task(Autoscaler)
        return ScalingResponse(report=await autoscaler.report(request.service_id, request.trial))

    async def fetch(self, service_id: str, trial: ServiceSpec | None = None) -> ScalingReport:
        """The current load of a service, or a dry run of ``trial``. Raises SwarmletError."""
        request = ScalingRequest(service_id=service_id, trial=trial)
        return (await self._context.call_leader(SCALING, request)).report

    async def service_notes(self, service: Service) -> list[tuple[str, str]]:
        """The current load of an autoscaled service."""
        if autoscaling.scaling_policy(service.spec):
            with trio.move_on_after(REPORT_TIMEOUT), suppress(SwarmletError):
                return [("scaling", note) for note in (await self.fetch(service.id)).notes]
        return []
