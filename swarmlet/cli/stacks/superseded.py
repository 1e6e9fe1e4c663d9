"""Leaves a service stopped if another that starts with it has taken over its volume.

Only one of the two can run. Else their names would decide which program gets the files.
"""

from collections.abc import Sequence
from itertools import permutations

from swarmlet.cli.app import App
from swarmlet.client.api import encode_filters
from swarmlet.client.objects import list_objects
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.docker.tasks import TASKS
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.volumes import writers


def without_superseded(app: App, services: Sequence[ApiService]) -> list[ApiService]:
    """The services to start. Of two that must not run together, it is the one that ran last."""
    left_out: set[str] = set()
    for service, rival in permutations(services, 2):
        name = service.spec.name
        volume = writers.forbidden_volume(writers.active(service.spec), writers.active(rival.spec))
        if not (volume and service.stopped) or name in left_out:
            continue
        if _last_run(app, service) < _last_run(app, rival):
            left_out.add(name)
            app.note(f"service {name}  stays stopped: {rival.spec.name} has taken over {volume}")
    return [s for s in services if left_out.isdisjoint((s.spec.name, main_name_in(s.spec.labels)))]


def _last_run(app: App, service: ApiService) -> str:
    """When a container of a service last started or ended; "" if none is known."""
    tasks = list_objects(app.client, TASKS, encode_filters(service=[service.id]))
    with_container = (task for task in tasks if task.status.container_status.container_id)
    # Without the Z, times sort as texts even if their fractions differ in length.
    return max((task.status.timestamp.rstrip("Z") for task in with_container), default="")
