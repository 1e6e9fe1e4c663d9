"""The autoscaling feature: the autoscaler, its reports and its dry run."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routing import DEPLOY, LazyHandlers, routes
from swarmlet.features.autoscaling.node import ScalingReports
from swarmlet.features.base import Feature

if TYPE_CHECKING:
    from swarmlet.features.autoscaling import routes as handlers
else:
    handlers = LazyHandlers("swarmlet.features.autoscaling.routes", on_managers=True)

ROUTES: Final = routes(
    ("POST", "/swarmlet/services/{id}/autoscale/dry-run", DEPLOY, handlers.dry_run),
)

AUTOSCALING: Final = Feature(routes=ROUTES, parts=(ScalingReports,))
