"""The autoscaling feature: the autoscaler, its reports and its dry run."""

from typing import Final

from swarmlet.api.routing import DEPLOY, routes
from swarmlet.features.autoscaling import routes as handlers
from swarmlet.features.autoscaling.node import ScalingReports
from swarmlet.features.base import Feature

ROUTES: Final = routes(
    ("POST", "/swarmlet/services/{id}/autoscale/dry-run", DEPLOY, handlers.dry_run),
)

AUTOSCALING: Final = Feature(routes=ROUTES, parts=(ScalingReports,))
