"""Says what a start or a restart does with the files that its services mount."""

from collections.abc import Iterator, Mapping, Sequence

from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.https.routes import route_secrets
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.references import SECRET


def treated_services(
    services: Mapping[str, DesiredService], treatments: Mapping[str, Treatment]
) -> dict[str, DesiredService]:
    return {
        name: each.treated(treatments.get(name, Treatment.UPDATE))
        for name, each in services.items()
    }


def unsent_route_secrets(
    services: Mapping[str, DesiredService], treatments: Mapping[str, Treatment]
) -> Iterator[str]:
    """Warn that a restart does not apply a route's changed secret, such as its passwords."""
    for name, service in services.items():
        if service.existing and treatments.get(name) in {Treatment.RELOAD, Treatment.RESTART}:
            stored = route_secrets(service.existing.details.spec.labels)
            for label, secret in route_secrets(service.spec.labels).items():
                if stored.get(label, secret) != secret:
                    yield f"{name} keeps its earlier {label}; swarmlet compose up changes it"


def with_new_files(
    treated: Mapping[str, DesiredService], treatments: Mapping[str, Treatment]
) -> list[str]:
    """The services that keep their settings, and get other contents of their mounted files."""
    return [
        name
        for name, service in treated.items()
        if service.existing and treatments.get(name) in {Treatment.RELOAD, Treatment.RESTART}
        if _file_versions(service.spec) != _file_versions(service.existing.details.spec)
    ]


def _file_versions(spec: ServiceSpec) -> set[str]:
    return {secret.secret_name for secret in spec.task_template.container.secrets}


def has_files_of_rollback(name: str, history: Sequence[HistoryEntry]) -> bool:
    """Whether the last change of a service's mounted files was made by a rollback."""
    for entry in history:
        changes = (each for each in entry.changes if each.service == name)
        fields = (field for each in changes for field in each.differences)
        if any(f"ContainerSpec.{SECRET.field}" in field.path for field in fields):
            return entry.returns_to is not None
    return False
