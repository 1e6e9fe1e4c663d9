"""Checks a deployer's access to services: new specs, and stored ones to change or exec into."""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control.access import quota, references
from swarmlet.control.access.confinement import avoids_managers, is_manager, latest_nodes
from swarmlet.control.access.denials import Denial, Denials, StackScope
from swarmlet.control.access.fields import spec_denials
from swarmlet.control.access.labels import RULES
from swarmlet.control.access.ownership import specs_in_use
from swarmlet.model import capabilities, placement, sidecars
from swarmlet.model.access.grants import MANAGERS, OPEN_HOST, WORKERS_ONLY
from swarmlet.model.constraints import node_matches, parse_constraint
from swarmlet.model.network_policies import labels as network_policy
from swarmlet.model.objects import Service, Task
from swarmlet.model.paths import name_some
from swarmlet.model.specs import NetworkAttachment, ServiceSpec, stack_of
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.state.access import grants_of, is_bound_to_managers, lost_aliases, short_names
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView

_NO_MANAGERS: Final = tuple(map(parse_constraint, (WORKERS_ONLY, "node.role!=manager")))

_CONSTRAINTS: Final = "TaskTemplate.Placement.Constraints"


def confine(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    """A deployer's spec as it is stored: unchanged, unless a manager has an older release.

    Such a manager reads all limits from the spec (:mod:`swarmlet.state.confined_specs`).
    """
    if view.supports(capabilities.CONFINEMENT_RECORDS):
        return spec
    stack = stack_of(spec)
    template = spec.task_template
    names = short_names(spec)

    def without_short_name(attachment: NetworkAttachment) -> NetworkAttachment:
        lost = lost_aliases(view, spec, attachment.target, [spec.name.removeprefix(f"{stack}_")])
        return replace(attachment, aliases=tuple(a for a in attachment.aliases if a not in lost))

    affinities = {}
    for label in placement.AFFINITY_LABELS:
        partners = label.read(spec.labels)
        if not partners:
            continue
        is_denied = any(RULES[label.name](StackScope.of(view, spec), "", ",".join(partners)))
        if not is_denied:
            full_names = (f"{stack}_{name}" if name in names else name for name in partners)
            affinities[label.name] = ",".join(full_names)
    rules = template.effective_placement
    if avoids_managers(view, stack) and not _excludes_managers(rules.constraints):
        rules = replace(rules, constraints=(*rules.constraints, WORKERS_ONLY))
        template = replace(template, placement=rules)
    spec = replace(
        spec,
        labels=spec.labels | affinities,
        networks=tuple(map(without_short_name, spec.networks)),
        task_template=replace(template, networks=tuple(map(without_short_name, template.networks))),
    )
    return spec if grants_of(view, stack).of(OPEN_HOST) else network_policy.with_closed_host(spec)


def _excludes_managers(constraints: Iterable[str]) -> bool:
    return any(parse_constraint(text) in _NO_MANAGERS for text in constraints)


# --- verdicts -----------------------------------------------------------------------------------


def judge_spec(view: StoreView, spec: ServiceSpec) -> list[Denial]:
    """Why a deployer of a spec's stack may not run it; empty if it may.

    The labels of the service and of its containers are judged apart, so their merge needs no rule.
    """
    scope = StackScope.of(view, spec)
    denials = (*spec_denials(scope, "", spec), *_manager_denials(scope), *_main_denials(scope))
    return list(dict.fromkeys(denials))


def _main_denials(scope: StackScope) -> Denials:
    """A sidecar has all the access of its main service, which must be within the grants too."""
    main = main_of(scope.view, Service(id="", spec=scope.spec))
    if main is None:
        return
    if denials := judge_stored(scope.view, main):
        reason = f"service {main.spec.name} exceeds the grants of its stack: {denials[0].reason}"
        yield Denial(
            f"Labels.{sidecars.OF.name}", reason, denials[0].remedy, grant=denials[0].grant
        )


def judge_write(view: StoreView, service: Service) -> list[Denial]:
    """Why a deployer may not store a service, apart from the totals of the stack's quota."""
    scope = StackScope.of(view, service.spec)
    denials = (
        *(denial for spec in specs_in_use(service) for denial in judge_spec(view, spec)),
        *_data_on_manager_denials(scope, view.service(service.id)),
        *_older_node_denials(scope),
        *quota.limit_denials(scope),
    )
    return list(dict.fromkeys(denials))


def judge_writes(view: StoreView, stack: str, services: Sequence[Service]) -> list[Denial]:
    """Why a deployer may not store these services together. Paths begin with a service's name."""
    denials: list[Denial] = []
    for service in services:
        old = view.service(service.id)
        if stack_of(service.spec) != stack:
            name = service.spec.name
            denials.append(Denial(name, f"it would not belong to stack {stack}", subject=name))
            continue
        own = dict.fromkeys(
            (*judge_write(view, service), *(judge_stored(view, old) if old else ()))
        )
        denials += (denial.of(service.spec.name) for denial in own)
    return [*denials, *quota.quota_denials(StackScope(view, stack), services)]


def judge_removals(view: StoreView, services: Iterable[Service]) -> list[Denial]:
    """Why a deployer may not remove these services. Paths begin with a service's name."""
    return [d.of(service.spec.name) for service in services for d in judge_stored(view, service)]


def judge_stored(view: StoreView, service: Service, task: Task | None = None) -> list[Denial]:
    """How a stored service exceeds its stack's grants, so that deployers cannot change or enter it.

    The specs of its tasks that have not ended count too, and that of ``task``.
    """
    specs = list(specs_in_use(service))
    tasks = filter(None, (*view.active_tasks(service.id), *view.stopping_tasks(service.id), task))
    templates = [spec.template for spec in specs]
    for template in {id(task.spec): task.spec for task in tasks}.values():
        if template not in templates:
            templates.append(template)
            specs.append(replace(service.spec, task_template=template, networks=()))
    return list(dict.fromkeys(d for spec in specs for d in judge_spec(view, spec)))


def is_barred_by_its_data(view: StoreView, service: Service) -> bool:
    """Whether a deployer may not store a service as it is, because its data is on a manager."""
    return any(_data_on_manager_denials(StackScope.of(view, service.spec), service))


def _manager_denials(scope: StackScope) -> Denials:
    """Refuse constraints that only managers meet; the scheduler handles all others."""
    constraints = scope.spec.task_template.effective_placement.constraints
    if is_bound_to_managers(scope.view, tuple(c for c in constraints if c != WORKERS_ONLY)):
        yield from scope.require(MANAGERS, "true", _CONSTRAINTS, "only managers meet them")


def _data_on_manager_denials(scope: StackScope, old: Service | None) -> Denials:
    """Refuse to move a service off the managers if its data would stay behind."""
    spec = scope.spec
    view = scope.view
    if spec.is_global or not avoids_managers(scope.view, scope.stack):
        return
    groups = references.volume_groups(scope)
    nodes = [group.primary for group in groups]
    # Its own groups say where its data is, which may have moved since its tasks last ran.
    shared = (group for group in groups if spec.name not in group.apart)
    if old and not any(old.id in dict(group.owners) for group in shared):
        constraints = old.spec.task_template.effective_placement.constraints
        nodes += () if _excludes_managers(constraints) else latest_nodes(view, old)
    if has_local_data(spec.task_template, spec.labels) and any(
        is_manager(view.node(node_id)) for node_id in nodes
    ):
        reason = (
            "a deployer's tasks run on workers, but the service's data is on a manager; "
            "swarmlet volume move takes it to a worker"
        )
        yield from scope.require(MANAGERS, "true", _CONSTRAINTS, reason)


def _older_node_denials(scope: StackScope) -> Denials:
    """An older agent would mount an existing volume without checking its options."""
    constraints = scope.spec.task_template.effective_placement.constraints
    older = [
        node.display_name
        for node in (scope.view.nodes() if references.volume_patterns(scope) else ())
        if node.is_older and node_matches(constraints, node)
    ]
    if older:
        yield Denial(
            "TaskTemplate.ContainerSpec.Mounts",
            f"nodes with an older release cannot check a deployer's volumes: {name_some(older)}",
            "upgrade swarmlet there, or exclude them with a constraint",
        )
