"""The list of all features."""

from typing import Final

from swarmlet.features.access.feature import ACCESS
from swarmlet.features.audit.feature import AUDIT
from swarmlet.features.autoscaling.feature import AUTOSCALING
from swarmlet.features.budgets.feature import BUDGETS
from swarmlet.features.cluster_backups.feature import CLUSTER_BACKUPS
from swarmlet.features.daemon_ports.feature import DAEMON_PORTS
from swarmlet.features.dashboard.feature import DASHBOARD
from swarmlet.features.diagnostics.feature import DIAGNOSTICS
from swarmlet.features.encryption.feature import ENCRYPTION
from swarmlet.features.https.feature import HTTPS
from swarmlet.features.images.feature import IMAGES
from swarmlet.features.logs.feature import LOGS
from swarmlet.features.network_policies.feature import NETWORK_POLICIES
from swarmlet.features.notifications.feature import NOTIFICATIONS
from swarmlet.features.placement.feature import PLACEMENT
from swarmlet.features.problems.feature import PROBLEMS
from swarmlet.features.recovery.feature import RECOVERY
from swarmlet.features.schedules.feature import SCHEDULES
from swarmlet.features.stacks.feature import STACKS
from swarmlet.features.volumes.feature import VOLUMES
from swarmlet.features.web.feature import WEB
from swarmlet.features.work.feature import WORK

#: In the order of their lines in ``service why``.
FEATURES: Final = (
    ACCESS,
    AUDIT,
    AUTOSCALING,
    BUDGETS,
    CLUSTER_BACKUPS,
    DAEMON_PORTS,
    DASHBOARD,
    DIAGNOSTICS,
    ENCRYPTION,
    IMAGES,
    LOGS,
    NETWORK_POLICIES,
    NOTIFICATIONS,
    PLACEMENT,
    PROBLEMS,
    RECOVERY,
    HTTPS,
    SCHEDULES,
    STACKS,
    VOLUMES,
    WEB,
    WORK,
)

FEATURE_ROUTES: Final = tuple(route for feature in FEATURES for route in feature.routes)
