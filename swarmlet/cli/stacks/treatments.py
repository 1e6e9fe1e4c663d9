"""The ways in which a deployment can treat a service, such as updating or only starting it."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto

from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.withdrawn import file_of
from swarmlet.client.typed import decode
from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.https.routes import route_secrets
from swarmlet.model.json_types import Json
from swarmlet.model.releases import PROMOTE, STEPS
from swarmlet.model.secret_files import UNPACK
from swarmlet.model.specs import SecretReference, ServiceSpec
from swarmlet.stack.references import SECRET


class Treatment(Enum):
    """What a deployment does to an existing service.

    A service that does not exist yet is created from the file in any case.
    """

    #: It gets what the file says, as in any deployment.
    UPDATE = auto()
    #: It gets what the file says, and new containers even if nothing has changed.
    REPLACE = auto()
    #: It keeps its spec, and is started if it is stopped.
    KEEP = auto()
    #: As KEEP, but it gets the number of replicas that was asked for.
    SCALE = auto()
    #: As KEEP, but the files that it mounts get their present contents.
    RELOAD = auto()
    #: As RELOAD, and it gets new tasks even if nothing has changed.
    RESTART = auto()
    #: It is left alone. A new one stays stopped.
    IDLE = auto()

    @property
    def keeps_settings(self) -> bool:
        """Whether an existing service keeps its settings, whatever the file says."""
        return self not in {Treatment.UPDATE, Treatment.REPLACE}


def treated_services(
    services: Mapping[str, DesiredService], treatments: Mapping[str, Treatment]
) -> dict[str, DesiredService]:
    return {name: _treated(service, treatments.get(name)) for name, service in services.items()}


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


def _treated(service: DesiredService, treatment: Treatment | None) -> DesiredService:
    if treatment is None:
        return service
    service = service._replace(
        is_forced=treatment in {Treatment.REPLACE, Treatment.RESTART},
        is_recreated=treatment is Treatment.REPLACE,
        is_idle=treatment is Treatment.IDLE,
        is_start_wanted=True,
    )
    if service.existing is None or not treatment.keeps_settings:
        return service
    spec = copy.deepcopy(service.existing.spec_json)
    if treatment is Treatment.SCALE:
        spec["Mode"] = service.spec_json["Mode"]
    if treatment in {Treatment.RELOAD, Treatment.RESTART}:
        _take_contents(spec, service.spec_json)
    if treatment is Treatment.RESTART and STEPS.name in service.existing.details.spec.labels:
        # The version is the same, so no canary need prove it, or wait for a promotion.
        spec["Labels"][PROMOTE.name] = "full"
    return service._replace(spec_json=spec, digest=None)


def _take_contents(spec: Json, source: Json) -> None:
    """Give a spec the versions that ``source`` has of the files which it mounts already.

    People leave out ``-f`` and variables for a restart. So another path at the same target would be
    one for development, and a content that is made of variables would have their defaults.
    """
    offered = source["TaskTemplate"]["ContainerSpec"].get(SECRET.field) or ()
    by_mount = {_mount_of(each): each for each in offered if each["File"]["Mode"] & UNPACK}
    references = spec["TaskTemplate"]["ContainerSpec"].get(SECRET.field) or []
    for position, reference in enumerate(references):
        references[position] = by_mount.get(_mount_of(reference), reference)


def _mount_of(reference: Json) -> tuple[str, str]:
    """A secret's name without its version, and its path in the container."""
    secret = decode(reference, SecretReference)
    return file_of(secret.secret_name), secret.file.name if secret.file else ""
