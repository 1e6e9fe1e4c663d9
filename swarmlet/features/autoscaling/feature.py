"""The route that shows what the autoscaler would have done with other settings."""

from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routes.admission import spec_problems
from swarmlet.api.routing import routes, typed_reply
from swarmlet.errors import Unavailable
from swarmlet.features.autoscaling.node import ScalingReports
from swarmlet.features.base import Feature
from swarmlet.model import label_places, service_labels
from swarmlet.model.api.autoscaling import TRY_AUTOSCALING
from swarmlet.model.autoscaling import ScalingReport
from swarmlet.model.field_errors import raise_problems
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.lookup import find_service

#: Timeout in seconds for the leader's dry run.
DRY_RUN_TIMEOUT: Final = 20.0


async def dry_run(call: ApiCall) -> ScalingReport:
    """Show how the autoscaler would scale a service with this spec, without storing it."""
    service = find_service(await fresh_view(call), call.params["id"])
    trial = await call.body(ServiceSpec)
    raise_problems(await call.step(spec_problems, trial))
    policy.require_changeable(call, service)  # the leader would query its server
    await policy.admit(call, trial, service)
    ignored = (*service_labels.warnings(trial), *label_places.service_warnings(trial))
    warnings = [f"{name}: {reason}" for name, reason in ignored]
    with trio.move_on_after(DRY_RUN_TIMEOUT):
        report = await call.backend.part(ScalingReports).fetch(service.id, trial)
        return replace(report, notes=(*warnings, *report.notes))
    raise Unavailable("the leader did not finish the dry run in time", advice="try again")


ROUTES: Final = routes(
    typed_reply(TRY_AUTOSCALING, dry_run),
)

AUTOSCALING: Final = Feature(routes=ROUTES, parts=(ScalingReports,))
