"""The feature of scheduled jobs: its routes and its log collector."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.schedules.leader import JobLogCollector
from swarmlet.features.schedules.routes import ROUTES

SCHEDULES: Final = Feature(routes=ROUTES, leader=JobLogCollector)
