"""Refuses a stack that would harm a Compose project, or start on half-imported data."""

from collections.abc import Mapping

from swarmlet.cli.app import App
from swarmlet.cli.common.limited_access import is_limited
from swarmlet.client.api import encode_filters
from swarmlet.client.objects import list_objects
from swarmlet.client.typed import ask_if_supported, find
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.clients import WHOAMI
from swarmlet.model.api.docker.files import CONFIGS
from swarmlet.model.api.service_checks import CHECK_COMPOSE, ComposeCheck
from swarmlet.model.compose_projects import COPYING_LABEL, newly_written
from swarmlet.model.specs import ServiceSpec


def require_harmless(
    app: App,
    desired: Mapping[str, ServiceSpec],
    current: Mapping[str, ServiceSpec],
    *,
    imported: str = "",
) -> None:
    """Raise RemoteError if services would take the data or the ports of a Compose project.

    The project ``imported`` does not count, since it is stopped before they start.
    """
    claiming = [spec for name, spec in desired.items() if _may_claim(spec, current.get(name))]
    if not claiming or not _is_admin(app):
        return  # the cluster checks each service of a deployer when it is sent
    ask_if_supported(app.client, CHECK_COMPOSE, ComposeCheck(claiming, imported))


def require_no_begun_import(app: App, name: str) -> None:
    """Refuse a new stack whose volumes hold only the first copy of a project that was running."""
    if list_objects(app.client, CONFIGS, encode_filters(label=[f"{COPYING_LABEL}={name}"])):
        raise FailedPrecondition(
            f"the import of the project {name} has not copied all of its data; "
            "nothing was deployed",
            advice="run swarmlet import again; or end it with swarmlet import --undo, "
            "and remove the volumes that it names",
        )


def _is_admin(app: App) -> bool:
    caller = find(app.client, WHOAMI) if is_limited(app) else None
    return caller is None or caller.role == "admin"


def _may_claim(spec: ServiceSpec, old: ServiceSpec | None) -> bool:
    if newly_written(spec, old):
        return True
    if not spec.ports:
        return False
    # Labels say at which addresses the ports are published.
    return old is None or (spec.ports, spec.labels) != (old.ports, old.labels)
