"""Records the API's requests in the audit log: changes, refusals, and reads of keys and files."""

import os
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api.access.ownership import noun_of, written_object
from swarmlet.api.access.view import ScopedView
from swarmlet.api.backend import Backend
from swarmlet.api.core import audit_actions, bodies, filters, shapes
from swarmlet.api.core.audit_actions import AuditRules, RequestAction, changed_fields
from swarmlet.api.core.versions import split_version
from swarmlet.api.handler import error_status, parse_query
from swarmlet.api.http.exchange import ClientGone, Exchange
from swarmlet.api.local_user import identify_local_user, ssh_client_of
from swarmlet.api.routes.remote_containers import RecentExecs, find_container_task
from swarmlet.api.routing import Router, is_swarm_path, split_path
from swarmlet.control.access.ownership import Owners
from swarmlet.engine.remote_proxy import OF_NODES
from swarmlet.errors import (
    Concealed,
    LeaderTimeout,
    NoQuorum,
    NotAllowed,
    NotASwarmManager,
    NotFound,
    OutcomeUnknown,
    OutOfSequence,
    SwarmletError,
    Unavailable,
)
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL, docker_name
from swarmlet.model.objects import Cluster, Task
from swarmlet.model.specs import NodeSpec, decode_spec
from swarmlet.model.stack_plans import PlanPart, PlanStep, StepAction
from swarmlet.obs.audit_entry import MAX_FIELDS, AuditEntry, AuditResult, clip
from swarmlet.obs.audit_log import AuditLog, AuditSeries, to_datetime
from swarmlet.runtime.clock import format_time
from swarmlet.state import lookup
from swarmlet.state.commands import AddPlanPart, AnyCommand, BeginPlan, PutCluster
from swarmlet.state.store import StoreView

RequestHandler = Callable[[Exchange, Caller], Awaitable[None]]

# The largest body that is parsed a second time, for the name and the details of its entry.
_BODY_BYTES: Final = 64 * 1024

_FIELD_NAME: Final = re.compile(r"[A-Za-z]{1,40}")

# Errors with a status of 500 or more after which nothing has changed.
_WITHOUT_EFFECT: Final = (OutOfSequence, NotASwarmManager)

# Errors after which a change may still be committed.
_UNDECIDED: Final = (NoQuorum, OutcomeUnknown, LeaderTimeout)

# The kinds of objects whose changed fields come from a comparison, not from the request's body.
_COMPARED_KINDS: Final = ("service.", "secret.", "config.", "node.", "swarm.")

# The kinds of objects that a client with stacks may not see, and the filters that name them.
_HIDDEN_KINDS: Final = ("service", "network", "secret", "config", "container", "task")
_NAME_FILTERS: Final = ("name", "names", "id", "service")

# A shorter word may be the start of an ID by chance.
_SHORTEST_ID: Final = 4


class _Body(msgspec.Struct, rename=docker_name):
    name: str = ""
    labels: dict[str, str] = {}
    dry_run: bool = False


class AuditedRequest:
    """The audit entry of a running request, and a proxy for the request's :class:`Backend`.

    The proxy records the names and fields of all proposed changes, whichever handler makes them.
    """

    def __init__(
        self, entry: AuditEntry, backend: Backend, audit_log: AuditLog, rules: AuditRules
    ) -> None:
        self.entry = entry
        self._backend = backend
        #: Of a large plan. Their steps are recorded when it begins.
        self._parts: list[PlanPart] = []
        self._log = audit_log
        self._rules = rules

    def record_step(
        self, action: str, name: str, *, refused: bool = False, details: Iterable[str] = ()
    ) -> None:
        """Add an entry for one step of a request, such as the push of one image."""
        time, result = to_datetime(self._backend.now()), AuditResult.OK
        step = replace(self.entry, time=time, action=action, object=clip(name), result=result)
        step.details = _limited(details)
        if refused:
            self.entry.result = step.result = AuditResult.REFUSED
        self._log.end(step, _series(step, None))

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - any member of the backend
        return getattr(self._backend, name)

    async def propose(self, *commands: AnyCommand) -> None:
        """Add the commands' object and fields to the entry, then commit them."""
        for command in commands:
            self._note_command(command)
        plans = [command.plan for command in commands if isinstance(command, BeginPlan)]
        for plan in plans:
            self.entry.action = audit_actions.PLAN_ACTIONS[plan.kind]
        for part in (command for command in commands if isinstance(command, AddPlanPart)):
            self._parts[part.position :] = [part.part]
        begun = [step for plan in plans for step in plan.steps]
        begun += (step for part in self._parts for step in part.steps if plans)
        steps = [entry for step in begun for entry in self._entries_of(step)]
        await self._backend.propose(*commands)
        for entry in steps:
            self._log.end(entry, _series(entry, None))

    def _entries_of(self, step: PlanStep) -> Iterator[AuditEntry]:
        """Yield the audit entries for one step of a plan.

        They are written at the handover, because the leader's later writes are no requests, and are
        not audited.
        """
        entry = replace(self.entry, object=clip(step.service), result=AuditResult.OK)
        old = self._backend.view().service(step.service_id)
        if step.action in {StepAction.STOP, StepAction.REMOVE}:
            yield replace(entry, action=f"service.{step.action}")
        elif step.writes:
            action = "service.update" if old else "service.create"
            spec = decode_spec(step.spec)
            changes: dict[str, object] = {"TaskTemplate.ForceUpdate": None}
            if spec is not None:
                changes = dict(changed_fields(old.spec if old else None, spec))
            details = _limited(self._rules.details(action, changes))
            fields = _limited(changes) if old else ()
            yield replace(entry, action=action, fields=fields, details=details)
        if step.starts:
            yield replace(entry, action="service.start")

    async def update_node(self, node_id: str, expect: int, spec: NodeSpec) -> None:
        """Add the node's changed fields to the entry, then replace its spec."""
        if node := self._backend.view().node(node_id):
            self._note_fields(dict(changed_fields(node.spec, spec)))
        await self._backend.update_node(node_id, expect, spec)

    async def rotate_tokens(self, *, worker: bool, manager: bool) -> None:
        """Add the tokens' names to the entry, then replace the tokens."""
        rotated = {"JoinTokens.Worker": worker, "JoinTokens.Manager": manager}
        self._note_fields(dict.fromkeys((*self.entry.fields, *filter(rotated.get, rotated))))
        await self._backend.rotate_tokens(worker=worker, manager=manager)

    def _note_command(self, command: AnyCommand) -> None:
        view = self._backend.view()
        kind, written = self.entry.action.partition(".")[0], written_object(view, command)
        if written and kind == noun_of(written[1]):
            old, new = written
            self.entry.object, self.entry.stack = _identity(new.spec)
            self._note_fields(dict(changed_fields(old.spec, new.spec)) if old else {})
        elif isinstance(command, PutCluster) and view.cluster:
            if kind == "swarm":
                self._note_fields(dict.fromkeys(_cluster_fields(view.cluster, command.cluster)))
            elif kind == "client":
                self.entry.details = _limited(_client_details(view.cluster, command.cluster))

    def _note_fields(self, changes: Mapping[str, object]) -> None:
        self.entry.fields = _limited(changes)
        self.entry.details = _limited(self._rules.details(self.entry.action, changes))
        self._log.begin(self.entry)


class Auditor:
    def __init__(self, audit_log: AuditLog, backend: Backend, router: Router) -> None:
        self._log = audit_log
        self._backend = backend
        self._router = router
        self._rules = AuditRules(router.declarations())
        self._pid = os.getpid()
        self._running: dict[Exchange, AuditedRequest] = {}
        #: The container and the stack of the latest execs, by their IDs.
        self._execs = RecentExecs[tuple[str, str]]()
        #: For each connection, the name in its latest refused reads, and their actions.
        self._refused_reads = WeakKeyDictionary[object, tuple[str, set[str]]]()

    def backend_for(self, exchange: Exchange) -> Backend:
        """The backend through which a request's handler must act."""
        return cast("Backend", self._running.get(exchange, self._backend))

    async def run(self, handle: RequestHandler, exchange: Exchange, caller: Caller) -> None:
        """Handle a request, and record it unless it is allowed and changes nothing.

        A change is written before it acts. Raises Unavailable for a limited client if that fails.
        """
        request, is_begun = None, False
        if caller.serial and not exchange.request.target.endswith((b"/_ping", b"/whoami")):
            self._log.note_use(caller.serial, self._backend.now())
        if self._rules.may_be_recorded(exchange.request.method, exchange.request.target):
            entry = await self._new_entry(exchange, caller)
            request = AuditedRequest(entry, self._backend, self._log, self._rules)
            self._running[exchange] = request
            is_begun = entry.action not in self._rules.harmless
        error: BaseException | None = None
        try:
            if request and is_begun and not self._log.begin(request.entry) and not caller.is_admin:
                raise _LogNotWritable(  # noqa: TRY301 - recorded like any other refusal
                    f"this node cannot write its audit log: {self._log.failure}",
                    advice="use another manager, or have an admin repair the disk of this one",
                )
            await handle(exchange, caller)
        except BaseException as exc:
            error = exc
            raise
        finally:
            self._running.pop(exchange, None)
            refused = self._refused_object(exchange, caller, error)
            if (request and is_begun) or (refused and not self._tries_next_kind(exchange)):
                with trio.move_on_after(5, shield=True):  # also if the client has gone
                    entry = request.entry if request else await self._new_entry(exchange, caller)
                    self._end(entry, exchange, error, refused)
            error = None  # its traceback refers to this frame

    def _tries_next_kind(self, exchange: Exchange) -> bool:
        """Whether a refused read is ``docker inspect`` retrying a name as another object type."""
        action = self._action(exchange)
        name, tried = self._refused_reads.get(exchange.connection, ("", set()))
        is_read = action.name.endswith(".read") and bool(action.reference)
        is_next = is_read and name == action.reference and action.name not in tried
        tried = {*tried, action.name} if is_next else {action.name}
        self._refused_reads[exchange.connection] = action.reference * is_read, tried
        return is_next

    def _end(
        self,
        entry: AuditEntry,
        exchange: Exchange,
        error: BaseException | None,
        refused: tuple[str, str] | None,
    ) -> None:
        has_refused_step = entry.result is AuditResult.REFUSED
        _set_result(entry, exchange, error)
        _add_from_body(entry, exchange.buffered_body, self._rules)
        is_routine = entry.action in self._rules.routine and entry.result == "ok"
        is_routine &= "State=failed" not in entry.details  # that may start a rollback
        if refused or has_refused_step:
            entry.result = AuditResult.REFUSED
        if refused and refused[0]:
            entry.object, entry.stack = refused
        self._log.end(entry, None if is_routine else _series(entry, error))
        if entry.action == "container.exec":
            self._execs.record(exchange.last_chunk, (entry.object, entry.stack))

    def _refused_object(
        self, exchange: Exchange, caller: Caller, error: BaseException | None
    ) -> tuple[str, str] | None:
        """The name and stack of a refused request's hidden object, or ""; None if not refused.

        A "not found" or a list counts as refused if the request names an object that is hidden.
        """
        if isinstance(error, NotAllowed | _LogNotWritable):
            return "", ""
        if caller.is_admin:
            return None
        request, names = exchange.request, list[str]()
        hidden = ("", "") if isinstance(error, Concealed) else None
        with suppress(SwarmletError):  # a worker has no state
            if isinstance(error, NotFound):
                action = self._action(exchange)
                if action.name == "distribution.read":  # a registry's answer
                    return None
                missing = error.about.names if error.about else ()
                names = [action.reference, *missing]
            elif error is None and b"filters=" in request.target:
                names = list(_filtered_names(request.target.partition(b"?")[2]))
            if names := [n for n in names[:MAX_FIELDS] if n and n not in caller.stacks]:
                view = self._backend.view()
                own = ScopedView(view, caller)
                unseen = [name for name in names if not _find_any(own, name)]
                if request.method == "GET" and names[0] not in unseen:
                    hidden = None  # docker inspect tries each kind of object
                found = (_find_any(view, name) or _claimed(view, name) for name in unseen)
                return next((f for f in found if f and not caller.sees_stack(f[1])), hidden)
        return hidden

    def record_stranger(
        self, exchange: Exchange, client: str, address: str, error: SwarmletError
    ) -> None:
        """Record the request of a certificate that the cluster does not list."""
        entry = self._describe(self._action(exchange))
        entry.client, entry.address = clip(client), address
        entry.result, entry.status, entry.error = AuditResult.REFUSED, error.http_status, error.code
        self._log.end(entry, AuditSeries.REFUSALS)

    def _action(self, exchange: Exchange) -> RequestAction:
        method, (path, _, query) = exchange.request.method, exchange.request.target.partition(b"?")
        try:
            segments = split_path(split_version(path)[1])
        except SwarmletError:
            return RequestAction("unknown")
        node = ""
        if segments[:2] == ("swarmlet", "nodes") and (
            (method, "/" + "/".join(segments[3:])) in OF_NODES
        ):
            node, segments = segments[2], segments[3:]
        if matched := self._router.find(method, segments):
            route, params = matched
            name = audit_actions.route_action(method, route.pattern, route.declared)
            action = RequestAction(name, next(iter(params.values()), ""))
        elif is_swarm_path(segments):
            action = RequestAction("unknown")
        else:
            action = audit_actions.engine_action(method, segments)
        if node:
            return RequestAction(f"node.{action.name}", node)
        return _with_query(action, query) if query else action

    async def _new_entry(self, exchange: Exchange, caller: Caller) -> AuditEntry:
        entry = self._describe(self._action(exchange))
        entry.client, entry.role, entry.address = caller.name, caller.role, caller.address
        if not caller.name:
            entry.user, entry.login, entry.process = await identify_local_user(exchange.connection)
            entry.address = ssh_client_of(entry.process)
        if entry.process == self._pid:  # this daemon passes on a request that a manager recorded
            entry.client, entry.user, entry.login, entry.address = "a manager", "", "", ""
        return entry

    def _describe(self, action: RequestAction) -> AuditEntry:
        """An entry with the name and the stack of an action's object, if the state has it."""
        kind, found = action.name.partition(".")[0], None
        if kind == "exec":
            found = self._execs.get(action.reference)
        elif action.reference:
            with suppress(SwarmletError):  # also on a worker
                found = _find_object(self._backend.view(), kind, action.reference)
        name, stack = found or (clip(action.reference), "")
        time = to_datetime(self._backend.now())
        return AuditEntry(time=time, action=action.name, object=name, stack=stack)


class _LogNotWritable(Unavailable):
    code = "audit-log-failed"


def _with_query(action: RequestAction, raw_query: bytes) -> RequestAction:
    """Complete an action whose name or object depends on the query."""
    with suppress(SwarmletError):
        if parameter := audit_actions.NAME_PARAMETERS.get(action.name):
            return action._replace(
                reference=action.reference or parse_query(raw_query).get(parameter, "")
            )
        if action.name == "service.update" and parse_query(raw_query).get("rollback"):
            return action._replace(name="service.rollback")
    return action


def _identity(spec: Any) -> tuple[str, str]:  # noqa: ANN401 - any spec with a name and labels
    return clip(spec.name), clip(spec.labels.get(STACK_LABEL, ""))


def _task_identity(view: StoreView, task: Task) -> tuple[str, str]:
    service = view.service(task.service_id)
    return clip(task.name), _identity(service.spec)[1] if service else ""


def _find_object(view: StoreView, kind: str, reference: str) -> tuple[str, str] | None:
    """The name and the stack of an object. Raises NotFound, InvalidInput."""
    found: tuple[str, str] | None = None
    match kind:
        case "service" | "job":
            found = _identity(lookup.find_service(view, reference).spec)
        case "secret":
            found = _identity(lookup.find_secret(view, reference).spec)
        case "config":
            found = _identity(lookup.find_config(view, reference).spec)
        case "network" if network := lookup.find_network(view, reference):
            found = _identity(network.spec)
        case "node":
            found = clip(lookup.node_name(view, lookup.find_node(view, reference).id)), ""
        case "stack":
            found = clip(reference), clip(reference)
        case "task":
            found = _task_identity(view, lookup.find_task(view, reference))
        case "container" if task := find_container_task(view, reference):
            found = _task_identity(view, task)
        case "volume" if task := view.task(min(view.volumes.task_ids(reference), default="")):
            found = clip(reference), _task_identity(view, task)[1]
    return found


def _find_any(view: StoreView, reference: str) -> tuple[str, str] | None:
    """The name and the stack of an object of any kind."""
    for kind in _HIDDEN_KINDS:
        with suppress(SwarmletError):
            found = _find_object(view, kind, reference)
            if found and (found[0] == reference or len(reference) >= _SHORTEST_ID):
                return found
    return None


def _claimed(view: StoreView, name: str) -> tuple[str, str] | None:
    """(name, stack) if the name is that of a stack or a volume, or has a stack's prefix."""
    owners = Owners(view)
    stacks = owners.claimants(VOLUME, name) - {""} or owners.namesakes(VOLUME, f"{name}_")
    return (clip(name), clip(min(stacks))) if stacks else None


def _filtered_names(query: bytes) -> Iterator[str]:
    """The objects and stacks that the filters of a list select. Raises InvalidInput."""
    for key, values in filters.parse_filters(parse_query(query).get("filters", "")).items():
        for value in values:
            if key in _NAME_FILTERS or value.startswith(f"{STACK_LABEL}="):
                yield value.removeprefix(f"{STACK_LABEL}=")


def _client_details(old: Cluster, new: Cluster) -> Iterator[str]:
    """The rights and the expiry of the client that a change creates or alters."""
    for client in set(new.api_clients) - set(old.api_clients):
        yield from (f"Role={client.role}", f"ExpiresAt={format_time(client.expires_at)}")
        yield from (f"Stacks={stack}" for stack in client.stacks)
        if client.deploy_only:
            yield "DeployOnly=True"


def _cluster_fields(old: Cluster, new: Cluster) -> list[str]:
    specs = shapes.cluster_spec_to_json(old.spec), shapes.cluster_spec_to_json(new.spec)
    fields = [name for name, _ in changed_fields(*specs)]
    fields += ["UnlockKey"] if old.unlock_key != new.unlock_key else []
    return fields + (["RootCA"] if old.next_ca != new.next_ca else [])


def _limited(fields: Iterable[str]) -> tuple[str, ...]:
    names = [clip(name) for name in islice(fields, MAX_FIELDS + 1)]
    return (*names[:MAX_FIELDS], "…") if len(names) > MAX_FIELDS else tuple(names)


def _add_from_body(entry: AuditEntry, body: bytes | None, rules: AuditRules) -> None:
    """Fill in an audit entry's missing object name, fields and details from the request body."""
    if not body or len(body) > _BODY_BYTES:
        return
    is_update = entry.action.endswith((".update", ".grants"))
    if is_update and entry.action.startswith(_COMPARED_KINDS):
        return
    lacks_name = not entry.object and entry.action.endswith(".create")
    if not (is_update or lacks_name or rules.has_details(entry.action)):
        return
    with suppress(SwarmletError, RecursionError):
        if not isinstance(document := bodies.parse(body), dict):
            return
        if lacks_name:
            entry.object, entry.stack = _identity(bodies.convert(document, _Body))
        values = dict(changed_fields(None, document))
        if is_update:
            names = (name for name, value in document.items() if value)
            entry.fields = _limited(filter(_FIELD_NAME.fullmatch, names))
        entry.details = entry.details or _limited(rules.details(entry.action, values))
        if entry.action == "stack.rollback" and bodies.convert(document, _Body).dry_run:
            entry.action += ".dry-run"


def _set_result(entry: AuditEntry, exchange: Exchange, error: BaseException | None) -> None:
    entry.status = exchange.status
    if isinstance(error, SwarmletError):
        entry.status = error_status(error, is_own_route=exchange.is_own_route)
        entry.error = error.code
    has_failed = entry.action in audit_actions.PROGRESS_ACTIONS and (
        b'"errorDetail"' in exchange.last_chunk
    )
    # A terminal that is cut off was open, and a download that is cut off was read.
    was_served = entry.status == 101 or (
        exchange.request.method == "GET" and exchange.started and isinstance(error, ClientGone)
    )
    if isinstance(error, _UNDECIDED):
        entry.result = AuditResult.UNKNOWN
    elif entry.status >= 400 or has_failed:
        entry.result = AuditResult.FAILED
    elif error is None or was_served:
        entry.result = AuditResult.OK
    else:
        entry.result = AuditResult.UNKNOWN


def _series(entry: AuditEntry, error: BaseException | None) -> AuditSeries:
    is_rejected = 400 <= entry.status < 500 or isinstance(error, _WITHOUT_EFFECT)
    if is_rejected or entry.result is AuditResult.REFUSED:
        return AuditSeries.REFUSALS
    if entry.role != ClientRole.ADMIN:
        return AuditSeries.CLIENT_CHANGES
    is_token_read = entry.action == audit_actions.READ_TOKENS  # some tools poll GET /swarm
    return AuditSeries.TOKEN_READS if is_token_read else AuditSeries.ADMIN_CHANGES
