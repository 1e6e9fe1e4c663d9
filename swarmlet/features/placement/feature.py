"""The placement feature: the rebalance routes and the usage recorder."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.placement.leader import UsageRecorder
from swarmlet.features.placement.routes import ROUTES

PLACEMENT: Final = Feature(routes=ROUTES, leader=UsageRecorder)
