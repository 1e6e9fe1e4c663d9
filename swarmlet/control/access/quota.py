"""A stack's quota of CPUs and memory: the sum of the limits of the most tasks that it can run."""

from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Final

from swarmlet.control.access.confinement import avoids_managers
from swarmlet.control.access.denials import Denial, Denials, StackScope, grant_remedy
from swarmlet.control.schedules.runs import max_runs
from swarmlet.model import releases
from swarmlet.model.access import grants
from swarmlet.model.access.grants import WORKERS_ONLY
from swarmlet.model.autoscaling import replica_range
from swarmlet.model.constraints import node_matches
from swarmlet.model.defaults import update_policy
from swarmlet.model.external_proxies import rollback_config
from swarmlet.model.objects import Service
from swarmlet.model.quantities import parse_cpus, parse_size
from swarmlet.model.schedules.labels import schedule_policy
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import Resources, ServiceSpec, total_resources
from swarmlet.model.stacks import stack_of
from swarmlet.state.access import is_by_deployer
from swarmlet.state.stacks import stack_services
from swarmlet.state.store import StoreView

#: For each kind of quota: its field in ``Resources``, its path, its parser and its formatter.
_RESOURCES: Final = {
    grants.CPUS: (attrgetter("nano_cpus"), "NanoCPUs", parse_cpus, grants.format_cpus),
    grants.MEMORY: (attrgetter("memory_bytes"), "MemoryBytes", parse_size, grants.format_memory),
}


def specs_in_use(service: Service) -> Iterator[ServiceSpec]:
    """A service's spec, and those that tasks can still get while its update has not ended."""
    yield service.spec
    status = service.update_status
    if status and (service.has_open_update or service.is_on_trial):
        yield from filter(None, (service.previous_spec, status.fallback and status.fallback.spec))


def peak_tasks(view: StoreView, spec: ServiceSpec) -> int:
    """The most tasks that a service runs at once, also while it scales or is updated."""
    schedule = schedule_policy(spec)
    job = spec.mode.replicated_job
    if spec.is_global:
        constraints = spec.task_template.effective_placement.constraints
        if is_by_deployer(view, spec) or view.service_by_name(spec.name) is None:
            if avoids_managers(view, stack_of(spec)):
                constraints += (WORKERS_ONLY,)
        count = max(1, sum(node_matches(constraints, node) for node in view.nodes()))
    else:
        _, maximum = replica_range(spec.labels) or (0, 0)
        count = max(spec.replicas, maximum, (job.max_concurrent or 1) if job else 0)
        count = max(count, schedule.parallelism if schedule else 0)
    if schedule:
        count *= max_runs(schedule)
    if spec.is_job:
        return count
    if releases.STEPS.name in spec.labels:
        return 2 * count
    policies = map(update_policy, (spec.update_config, rollback_config(spec)))
    surges = (min(count, policy.parallelism or count) for policy in policies if policy.start_first)
    return count + max(surges, default=0)


def service_use(
    view: StoreView, service: Service, kind: grants.GrantKind, written: Sequence[Service] = ()
) -> int:
    """What a service counts against a quota. During an update, tasks may have any of its specs.

    A sidecar has as many tasks as its main service, whose new spec may be in ``written``.
    """
    amount: Callable[[Resources], int] = _RESOURCES[kind][0]
    specs = list(specs_in_use(service))
    sizes = [
        max(amount(s.task_template.limits), amount(s.task_template.reservations)) for s in specs
    ]
    if name := main_name(service.spec):
        mains = filter(None, (view.service_by_name(name), *written))
        main_specs = (s for main in mains if main.spec.name == name for s in specs_in_use(main))
        return max(sizes) * max((peak_tasks(view, spec) for spec in main_specs), default=0)
    tasks = peak_tasks(view, service.spec)
    return max(
        max(tasks, peak_tasks(view, spec)) * size for spec, size in zip(specs, sizes, strict=True)
    )


def stack_use(view: StoreView, stack: str, kind: grants.GrantKind) -> int:
    return sum(service_use(view, service, kind) for service in stack_services(view, stack))


def is_exceeded(scope: StackScope, kind: grants.GrantKind, amount: int) -> bool:
    return any(amount > _RESOURCES[kind][2](value) for value in scope.grants.of(kind))


def format_amount(kind: grants.GrantKind, amount: int) -> str:
    return _RESOURCES[kind][3](amount)


def limit_denials(scope: StackScope) -> Denials:
    """Deny a spec without a CPU or memory limit if its stack has a quota of that resource.

    A quota adds up limits. A task without one would count as nothing, and could use a whole node.
    """
    for kind, (amount, field, _, _) in _RESOURCES.items():
        if scope.grants.of(kind) and not amount(scope.spec.task_template.limits):
            reason = f"stack {scope.stack} has a quota of {kind.name}"
            yield Denial(f"TaskTemplate.Resources.Limits.{field}", reason, "set this limit")


def quota_denials(scope: StackScope, services: Sequence[Service]) -> Denials:
    """Writing these services, in any order, must not raise the stack's use above its quota."""
    view = scope.view
    names = {service.spec.name for service in services}
    sidecars = [
        sidecar
        for name in names
        for sidecar in view.sidecars_naming(name)
        if sidecar.spec.name not in names and stack_of(sidecar.spec) == scope.stack
    ]
    for kind, (_, field, _, show) in _RESOURCES.items():
        for quota in scope.grants.of(kind):
            growth = 0
            for service in (*services, *sidecars):
                old = view.service(service.id)
                before = service_use(view, old, kind) if old else 0
                growth += max(0, service_use(view, service, kind, services) - before)
            total = stack_use(view, scope.stack, kind) + growth
            if growth and is_exceeded(scope, kind, total):
                yield Denial(
                    f"TaskTemplate.Resources.Limits.{field}",
                    f"the stack's tasks could need {kind.name} {show(total)} at once, updates "
                    f"and autoscaling included, and its quota is {quota}",
                    grant_remedy(scope.stack, kind, show(total)),
                )


def one_off_denials(scope: StackScope) -> Denials:
    """The limits of a stack's recorded one-offs must fit into what its services leave."""
    limits = total_resources(list(_one_off_limits(scope.view, scope.stack)))
    for kind, (amount, field, _, show) in _RESOURCES.items():
        for quota in scope.grants.of(kind):
            total = stack_use(scope.view, scope.stack, kind) + amount(limits)
            if is_exceeded(scope, kind, total):
                yield Denial(
                    f"TaskTemplate.Resources.Limits.{field}",
                    f"the stack's tasks and one-offs could need {kind.name} {show(total)} at "
                    f"once, and its quota is {quota}",
                    grant_remedy(scope.stack, kind, show(total)),
                )


def _one_off_limits(view: StoreView, stack: str) -> Iterator[Resources]:
    """Those on nodes that are down do not count: they have lost their clients."""
    services = {service.id for service in stack_services(view, stack)}
    for node in view.nodes():
        for container in () if node.id in view.down_nodes() else view.containers_on_node(node.id):
            if container.one_off and container.one_off.service_id in services:
                yield container.one_off.limits
