"""Warns of loosened guards where no one answer of the daemon can: in deployments and removals."""

from collections.abc import Collection

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_services
from swarmlet.model.https.routes import declared_routes
from swarmlet.model.loosening.changes import loosened_guards
from swarmlet.model.specs import ServiceSpec


def warn_of_loosened_guards(
    app: App, before: Collection[ServiceSpec], after: Collection[ServiceSpec], *, when: str = ""
) -> None:
    """Warn for services that are replaced by those ``after``. ``when`` begins each line."""
    old_routes = {route for spec in before for route in declared_routes(spec)}
    new_routes = {route for spec in after for route in declared_routes(spec)}
    # The usual change leaves the routes alone, and needs no list of all services.
    cluster = [] if old_routes == new_routes else list_services(app)
    for found in loosened_guards(before, after, (service.spec for service in cluster)):
        app.warn(when + found.text)
        app.explained.add(found.notice)
