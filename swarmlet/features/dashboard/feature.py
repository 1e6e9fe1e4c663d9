"""The dashboard feature: its stream route and its usage monitor."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.dashboard.node import UsageMonitor
from swarmlet.features.dashboard.routes import ROUTES

DASHBOARD: Final = Feature(routes=ROUTES, node=UsageMonitor)
