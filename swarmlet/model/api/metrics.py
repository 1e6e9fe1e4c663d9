"""The API route that returns a node's metrics."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import Nothing, RawReply, TypedRoute


class MetricsText(RawReply):
    """Metrics in Prometheus's text format."""

    media_type = "text/plain"


METRICS: Final = TypedRoute(
    "GET", "/swarmlet/metrics", Permission.VIEW_ALL, Nothing, MetricsText, "0.1"
)
