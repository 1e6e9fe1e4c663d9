"""The feature of scheduled jobs: its routes and its log collector."""

from typing import Final

from swarmlet.api.routing import DEPLOY, VIEW, routes
from swarmlet.features.base import Feature
from swarmlet.features.schedules import routes as handlers

ROUTES: Final = routes(
    ("GET", "/swarmlet/jobs", VIEW, handlers.list_jobs),
    ("GET", "/swarmlet/jobs/{id}", VIEW, handlers.inspect_job),
    ("POST", "/swarmlet/jobs/{id}/run", DEPLOY, handlers.run_job),
    ("POST", "/swarmlet/jobs/{id}/stop", DEPLOY, handlers.stop_job),
    ("POST", "/swarmlet/jobs/{id}/suspend", DEPLOY, handlers.suspend_job),
    ("POST", "/swarmlet/jobs/{id}/resume", DEPLOY, handlers.resume_job),
)

SCHEDULES: Final = Feature(routes=ROUTES)
