"""The autoscaling feature: the autoscaler, its reports and its dry run."""

from typing import Final

from swarmlet.features.autoscaling.leader import Autoscaler
from swarmlet.features.autoscaling.node import ScalingReports
from swarmlet.features.autoscaling.routes import ROUTES
from swarmlet.features.base import Feature

AUTOSCALING: Final = Feature(routes=ROUTES, node=ScalingReports, leader=Autoscaler)
