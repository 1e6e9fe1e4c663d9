"""Removes from stored specs the limits that swarmlet 0.3 added to a deployer's services.

This happens once, when the cluster begins to write format 8. From then on every manager confines
the services without those additions.
"""

from collections.abc import Callable
from functools import partial
from itertools import filterfalse, takewhile

from msgspec.structs import replace

from swarmlet.model.access.grants import MANAGERS, OPEN_HOST, WORKERS_ONLY, StackGrants
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.network_policies.labels import HOST, closes_host, with_closed_host
from swarmlet.model.objects import THE_CLUSTER, Revision, Service
from swarmlet.model.specs import ServiceSpec, TaskSpec, decode_spec, stack_of
from swarmlet.model.stacks import edit_encoded
from swarmlet.state import access
from swarmlet.state.store import Store

_Mend = Callable[[ServiceSpec], ServiceSpec]


def mend(store: Store) -> None:
    """Remove the limits that 0.3 added from deployers' services, tasks and earlier specs."""
    for service in sorted(store.services(), key=lambda service: service.id):
        spec = service.spec
        grants = access.grants_of(store, stack_of(service.spec))
        is_by_deployer = spec.name in grants.confined
        is_closed = closes_host(spec.labels) and access.has_deployer(store, stack_of(spec))
        if is_closed or (is_by_deployer and (closes_host(spec.labels) or grants.of(OPEN_HOST))):
            store.put(store.confined, service.id, ())
        if is_by_deployer:
            _mend_confined(store, service, grants)
    for stack, grants in sorted(store.grants.items()):  # a rollback brings removed services back
        mended = partial(_mended, role=not grants.of(MANAGERS), host=not grants.of(OPEN_HOST))
        for name in filterfalse(store.service_by_name, grants.confined):
            _mend_deployments(store, stack, name, mended)


def _mend_confined(store: Store, service: Service, grants: StackGrants) -> None:
    spec = service.spec
    history = store.history(service.id)[::-1]
    clients = store.cluster.api_clients if store.cluster else ()
    admins = {"", *(client.name for client in clients if client.role is ClientRole.ADMIN)}

    def is_admins(revision: Revision | None) -> bool:
        return bool(
            revision and revision.author != THE_CLUSTER and revision.author.client in admins
        )

    known = takewhile(lambda revision: revision.before is not None, history)
    origin = next((r for r in known if not _has_constraint(decode_spec(r.before or b""))), None)
    keeps_role = bool(grants.of(MANAGERS)) or (_has_constraint(spec) and is_admins(origin))
    mended = partial(_mended, role=not keeps_role, host=not grants.of(OPEN_HOST))
    _mend_service(store, service, mended)
    if history and is_admins(history[0]) and not _has_constraint(spec):
        access.release(store, spec)  # its tasks may be on managers, as that admin wanted


def _has_constraint(spec: ServiceSpec | None) -> bool:
    return spec is not None and WORKERS_ONLY in spec.task_template.effective_placement.constraints


def _without_constraint(template: TaskSpec) -> TaskSpec:
    """The constraint was added last and in this spelling. Any other one is the user's."""
    rules = template.effective_placement
    if rules.constraints[-1:] != (WORKERS_ONLY,):
        return template
    return replace(template, placement=replace(rules, constraints=rules.constraints[:-1]))


def _mended(spec: ServiceSpec, *, role: bool, host: bool) -> ServiceSpec:
    if role:
        spec = replace(spec, task_template=_without_constraint(spec.task_template))
    plain = replace(spec, labels={k: v for k, v in spec.labels.items() if k != HOST.name})
    return plain if host and with_closed_host(plain) == spec else spec


def _mend_service(store: Store, service: Service, mended: _Mend) -> None:
    status = service.update_status
    previous = service.previous_spec
    if status and status.fallback:
        status = replace(
            status, fallback=replace(status.fallback, spec=mended(status.fallback.spec))
        )
    specs = {"spec": mended(service.spec), "previous_spec": previous and mended(previous)}
    store.put_service(replace(service, **specs, update_status=status, version=store.index))
    for task in list(store.tasks_of_service(service.id)):
        store.put_task(
            replace(task, spec=mended(ServiceSpec(task_template=task.spec)).task_template)
        )
    if history := store.history(service.id):
        revisions = (
            replace(r, before=r.before and edit_encoded(mended, r.before)) for r in history
        )
        store.put(store.histories, service.id, tuple(revisions))
    _mend_deployments(store, stack_of(service.spec), service.spec.name, mended)


def _mend_deployments(store: Store, stack: str, name: str, mended: _Mend) -> None:
    deployments = list(store.deployments.get(stack, ()))
    for index, deployment in enumerate(deployments):
        if change := deployment.changes.get(name):
            change = change.edited(mended)
            deployments[index] = replace(deployment, changes=deployment.changes | {name: change})
            store.put(store.deployments, stack, tuple(deployments))
