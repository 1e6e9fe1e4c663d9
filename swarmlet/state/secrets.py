"""Checks the references of services to secrets and configs."""

from collections.abc import Callable
from typing import Final

from swarmlet.errors import InvalidInput
from swarmlet.model.https.routes import TLS_SECRET
from swarmlet.model.objects import Config, Secret, Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.commands import Refusal
from swarmlet.state.store import StoreView
from swarmlet.state.tables import NamedTable

#: The identifier and the name of a secret or config, as a spec refers to it.
FileReference = tuple[str, str]


def _secrets(spec: ServiceSpec) -> list[FileReference]:
    return [
        (reference.secret_id, reference.secret_name)
        for reference in spec.task_template.container.secrets
    ]


def _configs(spec: ServiceSpec) -> list[FileReference]:
    return [
        (reference.config_id, reference.config_name)
        for reference in spec.task_template.container.configs
    ]


#: For each kind, the function that lists a spec's references.
_REFERENCES: Final[dict[str, Callable[[ServiceSpec], list[FileReference]]]] = {
    "secret": _secrets,
    "config": _configs,
}


def referencing_services(view: StoreView, kind: str, ident: str) -> list[str]:
    """Names of the services that refer to a secret or a config, and so prevent its removal."""
    references_of = _REFERENCES[kind]
    secret = view.secrets.get(ident) if kind == "secret" else None
    tls = TLS_SECRET + secret.spec.name if secret else None
    return sorted(
        service.spec.name
        for service in view.services()
        if ident in dict(references_of(service.spec) + references_of(service.stable.spec))
        or any(route.tls == tls for route in view.routes.of(service.id))
    )


def missing_references(view: StoreView, new: Service, old: Service | None) -> Refusal | None:
    """Refuse a service that has a new reference to a secret or config that does not exist.

    References of its current or previous spec are not checked, so that a rollback is never refused.
    """
    before = [] if old is None else [old.spec, *filter(None, [old.previous_spec])]
    tables: dict[str, NamedTable[Secret] | NamedTable[Config]] = {
        "secret": view.secrets,
        "config": view.configs,
    }
    for kind, references_of in _REFERENCES.items():
        old_references = {reference for spec in before for reference in references_of(spec)}
        missing = [
            name
            for ident, name in references_of(new.spec)
            if (ident, name) not in old_references and not _exists(tables[kind], ident, name)
        ]
        if missing:
            return Refusal(InvalidInput.code, _not_found(kind, missing))
    return None


def _exists(table: NamedTable[Secret] | NamedTable[Config], ident: str, name: str) -> bool:
    stored = table.get(ident)
    return stored is not None and stored.spec.name == name


def _not_found(kind: str, missing_names: list[str]) -> str:
    kinds = kind if len(missing_names) == 1 else f"{kind}s"
    return f"rpc error: code = InvalidArgument desc = {kinds} not found: {', '.join(missing_names)}"
