"""The list of all features."""

from typing import Final

from swarmlet.features.audit.feature import AUDIT
from swarmlet.features.autoscaling.feature import AUTOSCALING
from swarmlet.features.certificates.feature import CERTIFICATES
from swarmlet.features.daemon_ports.feature import PORT_SETTINGS
from swarmlet.features.dashboard.feature import DASHBOARD
from swarmlet.features.diagnostics.feature import DIAGNOSTICS
from swarmlet.features.images.feature import IMAGES
from swarmlet.features.logs.feature import LOGS
from swarmlet.features.notifications.feature import NOTIFICATIONS
from swarmlet.features.placement.feature import PLACEMENT
from swarmlet.features.policies.feature import POLICIES
from swarmlet.features.problems.feature import PROBLEMS
from swarmlet.features.proxy.feature import PROXY
from swarmlet.features.route_statistics.feature import ROUTE_STATISTICS
from swarmlet.features.route_status.feature import ROUTE_STATUS
from swarmlet.features.schedules.feature import SCHEDULES
from swarmlet.features.stacks.feature import STACKS
from swarmlet.features.volumes.feature import VOLUMES
from swarmlet.features.web.feature import WEB

FEATURES: Final = (
    AUDIT,
    AUTOSCALING,
    CERTIFICATES,
    DASHBOARD,
    DIAGNOSTICS,
    IMAGES,
    LOGS,
    NOTIFICATIONS,
    PLACEMENT,
    POLICIES,
    PROBLEMS,
    PROXY,
    PORT_SETTINGS,
    ROUTE_STATISTICS,
    ROUTE_STATUS,
    SCHEDULES,
    STACKS,
    VOLUMES,
    WEB,
)

FEATURE_ROUTES: Final = tuple(route for feature in FEATURES for route in feature.routes)
