"""Lists the present problems of the cluster: the one source for every place that shows them."""

from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from typing import Final

from msgspec.structs import replace

from swarmlet.control import connectivity, lost_nodes
from swarmlet.control.cluster_backups.health import repository_problems
from swarmlet.control.cluster_backups.timing import backup_problems
from swarmlet.control.health import Steps
from swarmlet.control.https.certificate_status import certificate_status
from swarmlet.control.problems.clients import client_problems
from swarmlet.control.problems.left_data import left_data_problem
from swarmlet.control.problems.pressure import with_shortage_as_cause
from swarmlet.control.problems.services import absent_nodes, service_problems, stack_rollbacks
from swarmlet.control.problems.subjects import node_problem, open_problem, service_problem
from swarmlet.control.problems.work import work_problems
from swarmlet.control.recovery.progress import recovery_problems
from swarmlet.control.volumes import left_data, protection
from swarmlet.control.volumes.settings import is_ready, services_of
from swarmlet.control.work.listing import find_work
from swarmlet.model.https.reports import CertificateState
from swarmlet.model.notifications.records import ReceiverForm
from swarmlet.model.objects import Node, NodeState, Service
from swarmlet.model.problems import EVENT_SHOWN, ClusterProblem, ProblemKind
from swarmlet.model.specs import Role, stack_of
from swarmlet.model.volumes.labels import is_local_volume
from swarmlet.model.volumes.records import OperationKind, VolumeGroup
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.plain_text import one_line, remove_escape_sequences
from swarmlet.state.store import StoreView

#: A network is nearly full above this share of its addresses.
FULL_SHARE: Final = 0.9

_ORDER: Final = {kind: position for position, kind in enumerate(ProblemKind)}


def find_problems(
    view: StoreView, now: Instant, measured: Iterable[ClusterProblem] = ()
) -> Steps[list[ClusterProblem]]:
    """All present problems of the objects in a view, the worst first.

    ``measured`` are the problems that the state does not show (:mod:`.measured`).
    """
    found: list[ClusterProblem] = []
    for node in view.nodes():
        found += _node_problems(view, node)
    # Measurements cover the whole cluster, and may be old. Unfiltered, they would name objects
    # that are gone, or that the caller may not see.
    found += (problem for problem in measured if object_exists(view, problem))

    # Asked once, so that a cluster without gaps does not examine its nodes for each service.
    has_gaps = bool(connectivity.find_gaps(view))
    # The loops run over copies, because the state may change at each yield.
    for service in list(view.services()):
        gap = next(connectivity.service_notes(view, service), None) if has_gaps else None
        if gap:
            found.append(service_problem(ProblemKind.SERVICE_UNREACHABLE, service, gap))
        found += yield from service_problems(view, service, now)
        found += _early_volume_problems(view, service)
        yield None
    for stack in list(view.deployments):
        found += stack_rollbacks(view, stack, now)
        yield None
    for group in view.volumes.ordered():
        found += (_with_owner(view, group, p) for p in _volume_problems(view, group, now))
        yield None
    for name in list(view.volume_uses):
        if left := left_data.find(view, name):
            found.append(left_data_problem(view, left))
        yield None
    for host in list(view.routes.hosts()):
        found += _certificate_problems(view, host)
        yield None
    found += backup_problems(view, now)
    found += repository_problems(view)
    found += _network_problems(view)
    found += _receiver_problems(view, now)
    found += client_problems(view, now)
    found += recovery_problems(view)
    work = yield from find_work(view, now)
    found += work_problems(view, work, {problem.id for problem in found}, now)

    # A copy is there to fail, and its command reports that.
    found = [problem for problem in found if not view.rehearsal_in(problem.stack)]
    if not view.has_all_stacks:
        found = [problem.without_task_names() for problem in found]
    by_id = {problem.id: with_shortage_as_cause(view, problem) for problem in found}
    problems = []
    for problem in by_id.values():
        # Each check names all that could cause its problem. Only those that exist are causes.
        causes = tuple(cause for cause in problem.caused_by if cause in by_id)
        # A reported problem keeps its beginning, which would otherwise move with each new attempt.
        reported = open_problem(view, problem.id)
        since = reported.since if reported else problem.since
        # A reason may quote a container's output, which must not reach a terminal as it is.
        reason = one_line(remove_escape_sequences(problem.reason))
        problems.append(replace(problem, reason=reason, caused_by=causes, since=since))
    return sorted(problems, key=worst_first)


def _with_owner(view: StoreView, group: VolumeGroup, problem: ClusterProblem) -> ClusterProblem:
    """A volume's problem, with the names of the stack and the service that use the volume."""
    for service in services_of(view, group):
        return replace(problem, stack=stack_of(service.spec), service=service.spec.name)
    return replace(problem, stack="", service="")


def worst_first(problem: ClusterProblem) -> tuple[int, int, str, str]:
    """The key by which lists and messages are sorted."""
    return -problem.severity, _ORDER[problem.kind], problem.object, problem.id


def object_exists(view: StoreView, problem: ClusterProblem) -> bool:
    if problem.kind is ProblemKind.VOLUME_UNPROTECTED:
        service = view.service_by_name(problem.service)
        is_awaited = service is not None and not view.volumes.related(service.id)
        return is_awaited or view.volumes.get(problem.object) is not None
    if problem.kind is ProblemKind.CERTIFICATE_FAILED:
        return bool(view.routes.of_host(problem.object))
    if problem.service:
        return view.service_by_name(problem.service) is not None
    return all(map(view.node, problem.node_ids))


def _node_problems(view: StoreView, node: Node) -> Iterator[ClusterProblem]:
    """A node that is not ready, unless it has left the cluster or is a drained worker.

    A drain does not end a problem that was reported: the node is still down.
    """
    is_dispensable = node.role is Role.WORKER and (node.is_drained or lost_nodes.has_left(node))
    is_reported = open_problem(view, ProblemKind.NODE_DOWN.id_for(node.id)) is not None
    if node.status.state is not NodeState.READY and (is_reported or not is_dispensable):
        reason = node.status.message or "it sends no heartbeats"
        reason += "; it is a manager" if node.role is Role.MANAGER else ""
        yield node_problem(ProblemKind.NODE_DOWN, node, reason, node.status.since)


def _network_problems(view: StoreView) -> Iterator[ClusterProblem]:
    for network in view.networks():
        taken = view.allocated_addresses(network.id)
        size = ip_network(network.subnet, strict=False).num_addresses if taken else 0
        if taken > FULL_SHARE * size:
            reason = f"{taken} of its {size} addresses are taken; a task cannot start without one"
            yield ClusterProblem.of(ProblemKind.NETWORK_FULL, network.spec.name, reason)


def _receiver_problems(view: StoreView, now: Instant) -> Iterator[ClusterProblem]:
    """The receivers of messages that keep failing. Their answers are only for admins."""
    for name, receiver in view.receivers.items():
        if receiver.form is not ReceiverForm.HEARTBEAT and receiver.keeps_failing(now):
            reason = "all requests to it fail"
            since = receiver.failing_since
            yield ClusterProblem.of(ProblemKind.RECEIVER_FAILING, name, reason, since)


def _volume_problems(view: StoreView, group: VolumeGroup, now: Instant) -> Iterator[ClusterProblem]:
    if group.loss and abs(now - group.loss.since) < EVENT_SHOWN:
        yield group.loss
    # The finding of a lost node is out of date.
    if group.database and group.database.hang and is_ready(view, group.primary):
        yield ClusterProblem.of(ProblemKind.COMMITS_HANG, group.id, group.database.hang)
    if not (problems := protection.all_problems(view, group, now)):
        return
    node_ids = absent_nodes(view, lambda node_id: group.id in view.volumes.related(node_id))
    backup = group.result(OperationKind.BACKUP)
    # A node that only has a copy does not explain a failed backup.
    causes = {group.primary} & set(node_ids) if backup and backup.failures else node_ids
    reason = "; ".join(map(str, problems))
    headline = ""
    if problems == [protection.earlier_volume_problem(view, group)]:
        headline = f"{group.title} has started without the data in its backups"
    caused_by = tuple(map(ProblemKind.NODE_DOWN.id_for, causes))
    if view.recovery and view.recovery.has_lost(group.primary):
        users = (service.spec.name for service in services_of(view, group))
        caused_by += tuple(map(ProblemKind.RECOVERY_UNFINISHED.id_for, users))
    yield replace(
        ClusterProblem.of(ProblemKind.VOLUME_UNPROTECTED, group.id, reason, group.lost_at),
        headline=headline,
        node_ids=node_ids,
        caused_by=caused_by,
    )


def _early_volume_problems(view: StoreView, service: Service) -> Iterator[ClusterProblem]:
    """A missing backup secret of a service whose volumes no task has created yet."""
    missing = protection.missing_secret(view, service.spec.labels)
    if missing and not view.volumes.related(service.id):
        for mount in filter(is_local_volume, service.spec.task_template.container.mounts):
            yield service_problem(
                ProblemKind.VOLUME_UNPROTECTED, service, missing, name=mount.source
            )


def _certificate_problems(view: StoreView, host: str) -> Iterator[ClusterProblem]:
    status = certificate_status(view, host)
    ident = ProblemKind.CERTIFICATE_FAILED.id_for(host)
    is_retried = status.state is CertificateState.PENDING and open_problem(view, ident)
    if status.state not in {CertificateState.WARNING, CertificateState.FAILED} and not is_retried:
        return
    owners = (view.service(ident) for _, (ident, _) in sorted(view.routes.of_host(host).items()))
    if service := next(filter(None, owners), None):
        yield service_problem(ProblemKind.CERTIFICATE_FAILED, service, status.message, name=host)
