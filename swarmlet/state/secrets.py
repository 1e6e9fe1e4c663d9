"""Checks the references of services to secrets and configs."""

from swarmlet.errors import InvalidInput
from swarmlet.model.https.options import PASSWORD
from swarmlet.model.https.routes import TLS_SECRET, route_secrets
from swarmlet.model.objects import Config, Secret, Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.commands import Refusal
from swarmlet.state.plans import planned_specs
from swarmlet.state.store import StoreView
from swarmlet.state.tables import NamedTable

#: The identifier and the name of a secret or config, as a spec refers to it.
FileReference = tuple[str, str]


def _file_references(kind: str, spec: ServiceSpec) -> list[FileReference]:
    container = spec.task_template.container
    if kind == "secret":
        return [(secret.secret_id, secret.secret_name) for secret in container.secrets]
    return [(config.config_id, config.config_name) for config in container.configs]


def referencing_services(view: StoreView, kind: str, ident: str) -> list[str]:
    """Names of the services that refer to a secret or a config, and so prevent its removal."""
    secret = view.secrets.get(ident) if kind == "secret" else None
    name = secret.spec.name if secret else ""

    def refers_to_it(service: Service) -> bool:
        files = _file_references(kind, service.spec) + _file_references(kind, service.stable.spec)
        if ident in dict(files):
            return True
        routes = view.routes.of(service.id)
        return any(r.tls == TLS_SECRET + name or PASSWORD.read(r.labels) == name for r in routes)

    names = {service.spec.name for service in view.services() if refers_to_it(service)}
    for spec in planned_specs(view):
        if (
            ident in dict(_file_references(kind, spec))
            or name in route_secrets(spec.labels).values()
        ):
            names.add(spec.name)
    return sorted(names)


def missing_references(view: StoreView, new: Service, old: Service | None) -> Refusal | None:
    """Refuse a service that has a new reference to a secret or config that does not exist.

    References of its current or previous spec are not checked, so that a rollback is never refused.
    """
    before = [] if old is None else [old.spec, *filter(None, [old.previous_spec])]
    tables: dict[str, NamedTable[Secret] | NamedTable[Config]] = {
        "secret": view.secrets,
        "config": view.configs,
    }
    for kind, table in tables.items():
        old_references = {
            reference for spec in before for reference in _file_references(kind, spec)
        }
        missing = [
            name
            for ident, name in _file_references(kind, new.spec)
            if (ident, name) not in old_references and not _is_stored(table, ident, name)
        ]
        if missing:
            return Refusal(InvalidInput.code, _not_found(kind, missing))
    return None


def _is_stored(table: NamedTable[Secret] | NamedTable[Config], ident: str, name: str) -> bool:
    stored = table.get(ident)
    return stored is not None and stored.spec.name == name


def _not_found(kind: str, missing_names: list[str]) -> str:
    kinds = kind if len(missing_names) == 1 else f"{kind}s"
    return f"rpc error: code = InvalidArgument desc = {kinds} not found: {', '.join(missing_names)}"
