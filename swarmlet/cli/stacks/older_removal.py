"""Removes a stack request by request, as managers before 0.6 need it."""

from collections.abc import Iterable, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common import polling
from swarmlet.cli.common.output import count_of
from swarmlet.cli.errors import DidNotConverge, PartialFailure
from swarmlet.cli.stacks import idempotent, networks, secrets
from swarmlet.cli.stacks.data import volume_advice
from swarmlet.cli.stacks.ordered import Waiting
from swarmlet.client.api import quote_segment
from swarmlet.client.typed import ask
from swarmlet.model.api.docker.base import ApiObject
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.stacks import DELETE_HISTORY
from swarmlet.model.api.volumes import REMOVE_STACK_VOLUME, REMOVE_STACK_VOLUMES, StackVolumesQuery
from swarmlet.model.api.wanted_stacks import LifecycleRequest
from swarmlet.model.stack_planning.lifecycle import ending_stages
from swarmlet.model.stack_planning.running import RunningStack
from swarmlet.model.stack_plans import Cleanup
from swarmlet.model.volumes.reports import VOLUME_REMOVAL_TIMEOUT, VolumeRemoval, describe_left


def remove(
    app: App, stack: str, services: Sequence[ApiService], wanted: LifecycleRequest, waiting: Waiting
) -> None:
    cleanup = wanted.cleanup or Cleanup()
    files = secrets.list_stack_files(app, stack) if cleanup.is_whole else []
    files = [file for file in files if file.name not in cleanup.kept_configs]
    for names in ending_stages(wanted, RunningStack({})):
        stage = [service for service in services if service.spec.name in names]
        _remove_services(app, stage)
        if not waiting.detach:
            _wait_for_removal(app, [service.id for service in stage], stack, waiting.timeout)
    if cleanup.is_whole:
        _remove_history(app, stack)
        secrets.remove_files(app, [file for file in files if not file.is_memory])
        networks.remove_networks(app, networks.list_stack_networks(app, stack))
    if cleanup.all_volumes:
        _remove_volumes(app, stack, waiting.timeout, restored=cleanup.volumes)
        secrets.remove_files(app, [file for file in files if file.is_memory])
    else:
        for volume in cleanup.volumes:
            _remove_volumes(app, stack, waiting.timeout, only=volume)


def _remove_services(app: App, members: Iterable[ApiObject | ApiService]) -> None:
    for service in members:
        if idempotent.remove_if_present(app.client, f"/services/{quote_segment(service.id)}"):
            app.note(f"Removing service {service.spec.name}")


def _remove_history(app: App, stack: str) -> None:
    idempotent.remove_if_present(app.client, DELETE_HISTORY.target(name=stack))


def _wait_for_removal(app: App, ids: list[str], name: str, limit: float | None) -> None:
    """Wait until the tasks of removed services have ended, except on nodes that are down."""
    polling.wait_until_gone(
        app,
        lambda: polling.count_unended(app.client, ids),
        describe=lambda remaining: f"stack {name}: {count_of(remaining, 'task')} still stopping",
        late=lambda remaining: DidNotConverge(
            f"{name} still has {remaining} tasks", advice="swarmlet task ls"
        ),
        limit=limit,
    )


#: Seconds between two tries.
_POLL: Final = 0.5


def _remove_volumes(
    app: App, stack: str, limit: float | None, *, only: str = "", restored: Sequence[str] = ()
) -> None:
    """Remove a stack's volumes, or ``only`` one, on all nodes. Raises PartialFailure."""
    client = app.client_with_timeout(timeout=VOLUME_REMOVAL_TIMEOUT)

    def try_once() -> list[VolumeRemoval]:
        if only:
            return ask(client, REMOVE_STACK_VOLUME, name=stack, volume=only)
        return ask(client, REMOVE_STACK_VOLUMES, StackVolumesQuery(",".join(restored)), name=stack)

    deadline = app.monotonic() + (VOLUME_REMOVAL_TIMEOUT if limit is None else limit)
    while True:
        failed = []
        for outcome in try_once():
            if outcome.error:
                failed.append(outcome)
            else:
                app.note(f"Removing volume {outcome.name} on {outcome.node}")
        # A volume becomes free when its last container is gone. A silent node is not waited for.
        may_become_free = any(outcome.name for outcome in failed)
        if not may_become_free or app.monotonic() > deadline:
            break
        app.sleep(_POLL)
    if failed:
        message, why = describe_left(stack, failed)
        raise PartialFailure(message, why=why, advice=volume_advice(stack, is_all=not only))
