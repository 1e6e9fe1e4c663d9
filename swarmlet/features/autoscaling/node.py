"""Fetches scaling reports from the leader, the only node that has them."""

from contextlib import suppress
from typing import Final

import trio

from swarmlet.errors import Unavailable
from swarmlet.features.autoscaling.leader import Autoscaler
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.objects import Service
from swarmlet.model.scaling import scaling_policy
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

    async def service_notes(self, service: Service) -> list[tuple[str, str]]:
        """The current load of an autoscaled service."""
        manager = self._context.manager()
        if manager and manager.member.leadership.leader and scaling_policy(service.spec):
            with trio.move_on_after(REPORT_TIMEOUT), suppress(Unavailable):
                request = ScalingRequest(service_id=service.id)
                reply = await self._context.nodes.call_manager(SCALING, request)
                return [("scaling", note) for note in reply.report.notes]
        return []
