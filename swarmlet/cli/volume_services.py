"""Waits for the services of volumes to run again after a move or a restore."""

from collections.abc import Collection, Generator
from contextlib import closing, contextmanager
from math import inf

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_services
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.service import comeback
from swarmlet.cli.volume_backups import CALL_TIMEOUT
from swarmlet.client.typed import ask
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery


@contextmanager
def then_wait_for_services(
    app: App, volumes: Collection[str], timeout: str, *, detach: bool = False
) -> Generator[None]:
    """After the block, wait for the services that mount the volumes, within ``timeout`` in all.

    One that does not run is only a warning: the data is in place, and a script may go on to
    restore a second volume, or to deploy the release that fits the data.
    """
    limit = parse_timeout(timeout)
    deadline = inf if limit is None else app.monotonic() + limit
    yield
    if detach:
        return
    try:
        services = _services_of(app, volumes)
        failing = comeback.wait_until_back(app, services, deadline)
    except SwarmletError as error:
        app.warn(f"it is not known whether the services run again: {error.message}")
        return
    for name in (service.spec.name for service in services):
        if name in failing:
            advice = f"see swarmlet service why {name}"
            app.warn(f"service {name} does not run yet: {failing[name]}; {advice}")
        else:
            app.note(f"service {name} runs again")


def _services_of(app: App, volumes: Collection[str]) -> list[ApiService]:
    with closing(app.client_with_timeout(timeout=CALL_TIMEOUT)) as client:
        listed = ask(client, LIST_VOLUMES, VolumeListQuery(size=False)).volumes
    names = {name for volume in listed if volume.name in volumes for name in volume.services}
    serving = filter(comeback.should_serve, list_services(app))
    return [service for service in serving if service.spec.name in names]
