"""Which versions of a stack's secrets and configs are still needed."""

from collections.abc import Iterable, Iterator

from swarmlet.control.access.ownership import Owners, specs_in_use
from swarmlet.model.access import grants
from swarmlet.model.https.acme_settings import AcmeSettings
from swarmlet.model.https.routes import route_secrets
from swarmlet.model.naming import PATH_MEMORY, STACK_LABEL, VERSION_LABEL
from swarmlet.model.objects import Config, Secret
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import SECRET as BACKUP_SECRET
from swarmlet.state.commands import DeleteConfig, DeleteSecret
from swarmlet.state.stacks.deployments import earlier_specs, stack_services
from swarmlet.state.store import StoreView


def needed_files(view: StoreView, specs: Iterable[ServiceSpec]) -> set[str]:
    """The IDs of the secrets and configs that these specs, backups or certificates need."""
    keys = {BACKUP_SECRET.get(service.spec.labels, "") for service in view.services()}
    acme = AcmeSettings.of(view.cluster_labels, "")
    keys.update((acme.eab_secret, *(dns.secret for dns in acme.dns)))
    ids = {secret.id for secret in view.secrets.all() if keys & {secret.id, secret.spec.name}}
    for spec in specs:
        container = spec.task_template.container
        ids.update(secret.secret_id for secret in container.secrets)
        ids.update(config.config_id for config in container.configs)
        of_routes = map(view.secrets.by_name, route_secrets(spec.labels).values())
        ids.update(secret.id for secret in of_routes if secret)
    return ids


def unused_files(view: StoreView, stack: str) -> Iterator[DeleteSecret | DeleteConfig]:
    """Remove the versions that no service, rollback, backup or other stack needs."""
    files: list[Secret | Config] = [*view.secrets.all(), *view.configs.all()]
    versions = [file for file in files if _is_version(file, stack)]
    needed = needed_files(view, _specs_of(view, stack)) if versions else set()
    for file in sorted(versions, key=lambda file: file.spec.name):
        is_secret = isinstance(file, Secret)
        kind = grants.SECRET if is_secret else grants.CONFIG
        if file.id not in needed and Owners(view).grantees(kind, file.spec.name) <= {stack}:
            yield DeleteSecret(id=file.id) if is_secret else DeleteConfig(id=file.id)


def _is_version(file: Secret | Config, stack: str) -> bool:
    labels = file.spec.labels
    # The record of which paths are data must last as long as the stack's volumes.
    is_memory = labels.get(VERSION_LABEL) == f"{stack}_{PATH_MEMORY}"
    return labels.get(STACK_LABEL) == stack and VERSION_LABEL in labels and not is_memory


def _specs_of(view: StoreView, stack: str) -> Iterator[ServiceSpec]:
    yield from earlier_specs(view, stack)
    for service in stack_services(view, stack):
        yield from specs_in_use(service)
        # A task is kept if its secret only gets another name, and goes on mounting the old one.
        templates = {task.spec_version: task.spec for task in view.active_tasks(service.id)}
        yield from (ServiceSpec(task_template=template) for template in templates.values())
        if service.previous_spec:  # without its files, ``service rollback`` would fail
            yield service.previous_spec
