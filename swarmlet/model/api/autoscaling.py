"""The route that shows what the autoscaler would have done with other settings."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import Audit, Recording, TypedRoute
from swarmlet.model.autoscaling import ScalingReport
from swarmlet.model.specs import ServiceSpec

TRY_AUTOSCALING: Final = TypedRoute(
    "POST",
    "/swarmlet/services/{id}/autoscale/dry-run",
    Permission.DEPLOY,
    ServiceSpec,
    ScalingReport,
    "0.2",
    audit=Audit(keeps=Recording.REFUSALS),
)
