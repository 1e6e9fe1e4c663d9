"""Records the API's requests in the audit log: changes, refusals, and reads of keys and files."""

import os
import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, Final, cast

import msgspec

from swarmlet.api.backend import Backend
from swarmlet.api.core import audit_actions, bodies, shapes
from swarmlet.api.core.audit_actions import RequestAction, changed_fields
from swarmlet.api.core.versions import split_version
from swarmlet.api.handler import parse_query
from swarmlet.api.http.exchange import ClientGone, Exchange
from swarmlet.api.local_user import identify_local_user
from swarmlet.api.routes.remote_containers import RecentExecs, find_container_task
from swarmlet.api.routing import Router, is_swarm_path, split_path
from swarmlet.engine.remote_proxy import OF_NODES
from swarmlet.errors import (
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
from swarmlet.model.access.roles import Caller
from swarmlet.model.naming import STACK_LABEL, docker_name
from swarmlet.model.objects import Cluster, Task
from swarmlet.model.specs import NodeSpec
from swarmlet.obs.audit_entry import MAX_FIELDS, AuditEntry, AuditResult, clip
from swarmlet.obs.audit_log import AuditLog, AuditSeries, to_datetime
from swarmlet.state import commands as state_commands
from swarmlet.state import lookup
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import StoreView

RequestHandler = Callable[[Exchange, Caller], Awaitable[None]]

# The largest body that is parsed a second time, for the name of an object that was not created.
_BODY_BYTES: Final = 64 * 1024


_FIELD_NAME: Final = re.compile(r"[A-Za-z]{1,40}")

# Errors with a status of 500 or more after which nothing has changed.
_WITHOUT_EFFECT: Final = (OutOfSequence, NotASwarmManager)

# Errors after which a change may still be committed.
_UNDECIDED: Final = (NoQuorum, OutcomeUnknown, LeaderTimeout)

# The kinds of objects whose changed fields come from a comparison, not from the request's body.
_COMPARED_KINDS: Final = ("service.", "secret.", "config.", "node.", "swarm.")


class _NamedBody(msgspec.Struct, rename=docker_name):
    name: str = ""
    labels: dict[str, str] = {}


class _DryRunBody(msgspec.Struct, rename=docker_name):
    dry_run: bool = False


class AuditedRequest:
    """The entry of a running request. It also stands in for the request's :class:`Backend`.

    So the entry has the names and fields of what is proposed, whichever handler proposes it.
    """

    def __init__(self, entry: AuditEntry, backend: Backend, audit_log: AuditLog) -> None:
        self.entry = entry
        self._backend = backend
        self._log = audit_log

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - any member of the backend
        return getattr(self._backend, name)

    async def propose(self, *commands: AnyCommand) -> None:
        """Add the commands' object and fields to the entry, then commit them."""
        for command in commands:
            self._note_command(command)
        await self._backend.propose(*commands)

    async def update_node(self, node_id: str, expect: int, spec: NodeSpec) -> None:
        """Add the node's changed fields to the entry, then replace its spec."""
        if node := self._backend.view().node(node_id):
            self._note_fields(changed_fields(node.spec, spec))
        await self._backend.update_node(node_id, expect, spec)

    async def rotate_tokens(self, *, worker: bool, manager: bool) -> None:
        """Add the tokens' names to the entry, then replace the tokens."""
        rotated = {"JoinTokens.Worker": worker, "JoinTokens.Manager": manager}
        self._note_fields(dict.fromkeys((*self.entry.fields, *filter(rotated.get, rotated))))
        await self._backend.rotate_tokens(worker=worker, manager=manager)

    def _note_command(self, command: AnyCommand) -> None:
        view = self._backend.view()
        match self.entry.action.partition(".")[0], command:
            case "secret", state_commands.PutSecret(secret=secret):
                self._note_object(view.secrets.get(secret.id), secret.spec)
            case "service", state_commands.PutService(service=service):
                self._note_object(view.service(service.id), service.spec)
            case "config", state_commands.PutConfig(config=config):
                self._note_object(view.configs.get(config.id), config.spec)
            case "network", state_commands.PutNetwork(network=network):
                self._note_object(view.network(network.id), network.spec)
            case "swarm", state_commands.PutCluster(cluster=cluster) if view.cluster:
                self._note_fields(_cluster_fields(view.cluster, cluster))

    def _note_object(self, old: Any, spec: Any) -> None:  # noqa: ANN401 - any stored object
        self.entry.object, self.entry.stack = _identity(spec)
        self._note_fields(changed_fields(old.spec, spec) if old else ())

    def _note_fields(self, fields: Iterable[str]) -> None:
        self.entry.fields = _limited(fields)
        self._log.begin(self.entry)


class Auditor:
    def __init__(self, audit_log: AuditLog, backend: Backend, router: Router) -> None:
        self._log = audit_log
        self._backend = backend
        self._router = router
        self._pid = os.getpid()
        self._running: dict[Exchange, AuditedRequest] = {}
        #: The container and the stack of the latest execs, by their IDs.
        self._execs = RecentExecs[tuple[str, str]]()

    def backend_for(self, exchange: Exchange) -> Backend:
        """The backend through which a request's handler must act."""
        return cast("Backend", self._running.get(exchange, self._backend))

    async def run(self, handle: RequestHandler, exchange: Exchange, caller: Caller) -> None:
        """Handle a request, and record it unless it is a plain read that is allowed."""
        if action := self._recorded_action(exchange):
            await self._run_recorded(handle, exchange, caller, action)
            return
        try:
            await handle(exchange, caller)
        except (NotAllowed, NotFound) as exc:
            if self._is_refusal(exc, exchange, caller):
                self._end_refused(
                    await self._new_entry(exchange, caller, self._action(exchange)), exc
                )
            raise

    def _recorded_action(self, exchange: Exchange) -> RequestAction | None:
        if not audit_actions.may_be_recorded(exchange.request.method, exchange.request.target):
            return None
        action = self._action(exchange)
        return None if action.name in audit_actions.HARMLESS_ACTIONS else action

    async def _run_recorded(
        self, handle: RequestHandler, exchange: Exchange, caller: Caller, action: RequestAction
    ) -> None:
        """Write a request before it acts, and its result afterwards.

        Raises Unavailable for a limited client if the log cannot be written.
        """
        entry = await self._new_entry(exchange, caller, action)
        self._running[exchange] = AuditedRequest(entry, self._backend, self._log)
        error: BaseException | None = None
        try:
            if not self._log.begin(entry) and not caller.is_admin:
                raise self._failure_error()  # noqa: TRY301 - recorded like any other refusal
            await handle(exchange, caller)
        except BaseException as exc:
            error = exc
            raise
        finally:
            del self._running[exchange]
            _set_result(entry, exchange, error)
            if error and self._is_refusal(error, exchange, caller):
                entry.result = AuditResult.REFUSED
            _add_from_body(entry, exchange.buffered_body)
            _mark_dry_run(entry, exchange.buffered_body)
            self._log.end(entry, _series(entry, caller, error))
            if entry.action == "container.exec":
                self._execs.record(exchange.last_chunk, (entry.object, entry.stack))
            error = None  # its traceback refers to this frame

    def _failure_error(self) -> Unavailable:
        return _LogNotWritable(
            f"this node cannot write its audit log: {self._log.failure}",
            advice="use another manager, or have an admin repair the disk of this one",
        )

    def record_stranger(
        self, exchange: Exchange, client: str, address: str, error: SwarmletError
    ) -> None:
        """Record the request of a certificate that the cluster does not list."""
        entry = self._describe(self._action(exchange))
        entry.client, entry.address = clip(client), address
        self._end_refused(entry, error)

    def _end_refused(self, entry: AuditEntry, error: SwarmletError) -> None:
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
            action = audit_actions.route_action(method, matched[0].pattern, matched[1])
        elif is_swarm_path(segments):
            action = RequestAction("unknown")
        else:
            action = audit_actions.engine_action(method, segments)
        if node:
            return RequestAction(f"node.{action.name}", node)
        return _with_query(action, query) if query else action

    async def _new_entry(
        self, exchange: Exchange, caller: Caller, action: RequestAction
    ) -> AuditEntry:
        entry = self._describe(action)
        entry.client, entry.role, entry.address = caller.name, caller.role, caller.address
        if not caller.name:
            entry.user, entry.login, entry.process = await identify_local_user(exchange.connection)
        if entry.process == self._pid:  # this daemon passes on a request that a manager recorded
            entry.client, entry.user, entry.login = "a manager", "", ""
        return entry

    def _describe(self, action: RequestAction) -> AuditEntry:
        name, stack = self._find(action) or (clip(action.reference), "")
        time = to_datetime(self._backend.now())
        return AuditEntry(time=time, action=action.name, object=name, stack=stack)

    def _find(self, action: RequestAction) -> tuple[str, str] | None:
        """The name and the stack of an action's object; None if the state has no such object."""
        if action.name.startswith("exec."):
            return self._execs.get(action.reference)
        if action.reference:
            with suppress(SwarmletError):  # also on a worker
                kind = action.name.partition(".")[0]
                return _find_object(self._backend.view(), kind, action.reference)
        return None

    def _is_refusal(self, error: BaseException, exchange: Exchange, caller: Caller) -> bool:
        """Whether an error is a refusal. A "not found" is one if it hides a foreign object."""
        if not isinstance(error, NotFound) or caller.sees_all_stacks:
            return isinstance(error, NotAllowed | _LogNotWritable)
        action = self._action(exchange)
        found = None if action.name.startswith("node.") else self._find(action)
        return found is not None and not caller.sees_stack(found[1])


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


def _cluster_fields(old: Cluster, new: Cluster) -> list[str]:
    fields = list(
        changed_fields(shapes.cluster_spec_to_json(old.spec), shapes.cluster_spec_to_json(new.spec))
    )
    fields += ["UnlockKey"] if old.unlock_key != new.unlock_key else []
    return fields + (["RootCA"] if old.next_ca != new.next_ca else [])


def _limited(fields: Iterable[str]) -> tuple[str, ...]:
    names = [clip(name) for name in islice(fields, MAX_FIELDS + 1)]
    return (*names[:MAX_FIELDS], "…") if len(names) > MAX_FIELDS else tuple(names)


def _add_from_body(entry: AuditEntry, body: bytes | None) -> None:
    """Take from a body the name of a new object, or the names of the fields of an update."""
    needs_name = not entry.object and entry.action.endswith(".create")
    needs_fields = entry.action.endswith((".update", ".grants"))
    if not body or len(body) > _BODY_BYTES or not (needs_name or needs_fields):
        return
    with suppress(SwarmletError):
        if needs_name:
            entry.object, entry.stack = _identity(bodies.decode_body(body, _NamedBody))
        elif not entry.action.startswith(_COMPARED_KINDS) and (
            isinstance(document := bodies.parse(body), dict)
        ):
            names = (name for name, value in document.items() if value)
            entry.fields = _limited(filter(_FIELD_NAME.fullmatch, names))


def _mark_dry_run(entry: AuditEntry, body: bytes | None) -> None:
    """Give the preview of a stack's rollback an action of its own."""
    if entry.action == "stack.rollback" and body and len(body) <= _BODY_BYTES:
        with suppress(SwarmletError):
            if bodies.decode_body(body, _DryRunBody).dry_run:
                entry.action += ".dry-run"


def _set_result(entry: AuditEntry, exchange: Exchange, error: BaseException | None) -> None:
    entry.status = exchange.status
    if isinstance(error, SwarmletError):
        entry.status, entry.error = getattr(error, "status", error.http_status), error.code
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


def _series(entry: AuditEntry, caller: Caller, error: BaseException | None) -> AuditSeries:
    is_rejected = 400 <= entry.status < 500 or isinstance(error, _WITHOUT_EFFECT)
    if is_rejected or entry.result is AuditResult.REFUSED:
        return AuditSeries.REFUSALS
    if not caller.is_admin:
        return AuditSeries.CLIENT_CHANGES
    is_token_read = entry.action == audit_actions.READ_TOKENS  # some tools poll GET /swarm
    return AuditSeries.TOKEN_READS if is_token_read else AuditSeries.ADMIN_CHANGES
