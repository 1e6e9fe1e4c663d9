"""A stack's quota of CPUs and memory: the sum of the limits of the most tasks that it can run.

The quota of a pattern bounds all its stacks together.
"""

from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from swarmlet.control.access.confinement import avoids_managers
from swarmlet.control.access.denials import Denial, Denials, StackScope, grant_remedy
from swarmlet.control.access.ownership import specs_in_use
from swarmlet.control.schedules.runs import max_runs
from swarmlet.model import releases
from swarmlet.model.access import grants, stack_patterns
from swarmlet.model.access.grants import WORKERS_ONLY
from swarmlet.model.autoscaling import replica_range
from swarmlet.model.constraints import node_matches
from swarmlet.model.defaults import update_policy
from swarmlet.model.external_proxies import rollback_config
from swarmlet.model.objects import Service
from swarmlet.model.quantities import parse_cpus, parse_size
from swarmlet.model.schedules.labels import schedule_policy
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import Resources, ServiceSpec, stack_of, total_resources
from swarmlet.state.access import granting_patterns, is_by_deployer, own_grants, selected_services
from swarmlet.state.store import StoreView

#: For each kind of quota: its field in ``Resources``, its path, its parser and its formatter.
_RESOURCES: Final = {
    grants.CPUS: (attrgetter("nano_cpus"), "NanoCPUs", parse_cpus, grants.format_cpus),
    grants.MEMORY: (attrgetter("memory_bytes"), "MemoryBytes", parse_size, grants.format_memory),
}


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


def stack_use(view: StoreView, selector: str, kind: grants.GrantKind) -> int:
    """How much of a resource's quota one stack uses, or all stacks that match a pattern."""
    return sum(service_use(view, service, kind) for service in selected_services(view, selector))


class Quota(NamedTuple):
    """The quota of one resource, with the stack or pattern that has it."""

    selector: str
    kind: grants.GrantKind
    value: str

    def is_exceeded_by(self, amount: int) -> bool:
        return amount > _RESOURCES[self.kind][2](self.value)

    def counts(self, service: Service) -> bool:
        return stack_patterns.matches(self.selector, stack_of(service.spec))

    def denial(self, users: str, total: int, remark: str = "") -> Denial:
        """Build the denial for a ``total`` above this quota. ``users`` is a word like "tasks"."""
        _, field, _, show = _RESOURCES[self.kind]
        need = f"could need {self.kind.name} {show(total)} at once{remark}"
        remedy = grant_remedy(self.selector, self.kind, show(total))
        if stack_patterns.is_pattern(self.selector):
            reason = f"the {users} of all stacks {self.selector} {need}, and their quota is"
            remedy = f"remove one of these stacks, or {remedy}"
        else:
            reason = f"the stack's {users} {need}, and its quota is"
        return Denial(f"TaskTemplate.Resources.Limits.{field}", f"{reason} {self.value}", remedy)


def quotas_of(view: StoreView, stack: str) -> Iterator[Quota]:
    """A stack's own quotas, and those of its patterns. It must keep each of them."""
    for selector in (stack, *granting_patterns(view, stack)):
        for kind in _RESOURCES:
            for value in own_grants(view, selector).of(kind):
                yield Quota(selector, kind, value)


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
    """Yield a denial for each quota that writing these services could exceed, in any order."""
    view = scope.view
    names = {service.spec.name for service in services}
    sidecars = [
        sidecar
        for name in names
        for sidecar in view.sidecars_naming(name)
        if sidecar.spec.name not in names
    ]
    for quota in quotas_of(view, scope.stack):
        growth = 0
        for service in filter(quota.counts, (*services, *sidecars)):
            old = view.service(service.id)
            before = service_use(view, old, quota.kind) if old else 0
            growth += max(0, service_use(view, service, quota.kind, services) - before)
        total = stack_use(view, quota.selector, quota.kind) + growth
        if growth and quota.is_exceeded_by(total):
            yield quota.denial("tasks", total, ", updates and autoscaling included")


def one_off_denials(scope: StackScope) -> Denials:
    """Yield a denial for each quota that a stack's services and one-offs exceed together."""
    for quota in quotas_of(scope.view, scope.stack):
        amount = _RESOURCES[quota.kind][0]
        limits = total_resources(list(_one_off_limits(scope.view, quota.selector)))
        total = stack_use(scope.view, quota.selector, quota.kind) + amount(limits)
        if quota.is_exceeded_by(total):
            yield quota.denial("tasks and one-offs", total)


def _one_off_limits(view: StoreView, selector: str) -> Iterator[Resources]:
    """Yield the resource limits of the one-offs of a stack or a pattern.

    One-offs on down nodes do not count, since they have lost their clients.
    """
    services = {service.id for service in selected_services(view, selector)}
    for node in view.nodes():
        for container in () if node.id in view.down_nodes() else view.containers_on_node(node.id):
            if (one_off := container.live_one_off) and one_off.service_id in services:
                yield one_off.limits
