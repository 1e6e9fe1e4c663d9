"""Warns of access restrictions that a deployment or a removal as a whole would loosen."""

from collections.abc import Collection

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_exposed_services, list_services
from swarmlet.model.service_guards import changes_routes, loosened_guards
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec


def warn_of_loosened_guards(
    app: App, before: Collection[ServiceSpec], after: Collection[ServiceSpec], *, when: str = ""
) -> None:
    """Warn of access restrictions that are loosened when specs ``after`` replace ``before``.

    ``when`` begins each line.
    """
    if not changes_routes(before, after):
        cluster = []  # the usual change needs no list of other services
    elif any(map(is_sidecar, (*before, *after))):
        cluster = list_services(app)  # a sidecar has the policy of its main service
    else:
        cluster = list_exposed_services(app)
    for found in loosened_guards(before, after, (service.spec for service in cluster)):
        app.warn(when + found.text)
        app.explained.add(found.notice)
