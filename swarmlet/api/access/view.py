"""The part of the cluster's state that a viewer or a deployer sees.

Nothing is copied: each table and index is wrapped, and filters its rows when they are read.
"""

import secrets
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final, Generic, TypeVar, cast

from msgspec.structs import replace

from swarmlet.api.access.messages import without_foreign_names
from swarmlet.api.access.ownership import sees_volume
from swarmlet.control.access.ownership import Owners
from swarmlet.model.access import grants as grant_kinds
from swarmlet.model.access.grants import GrantKind
from swarmlet.model.access.hidden_values import ValueHider
from swarmlet.model.access.roles import Caller, ClientRole, Permission
from swarmlet.model.https.certificates import HostCertificate
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.notifications.records import ReportedProblem
from swarmlet.model.objects import (
    Cluster,
    Config,
    JoinTokens,
    Network,
    Revision,
    Secret,
    Service,
    Task,
)
from swarmlet.model.origins import stack_of_dotenv
from swarmlet.model.stack_plans import Plan
from swarmlet.model.stack_rehearsals import Rehearsal
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.checks import RepositoryCheck
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state.store import StoreView
from swarmlet.state.tables import NamedTable, NameIndex, RouteTable, copy_with

_K = TypeVar("_K")
_V = TypeVar("_V")
_T = TypeVar("_T")
_S = TypeVar("_S", Secret, Config)

#: Its key is random, so that nobody can test a guess against a placeholder.
HIDER: Final = ValueHider(secrets.token_bytes(32))

#: The attributes of the store that every caller reads unfiltered. They are about nodes, or hold
#: only identifiers. The list of images is filtered by its route.
SHARED: Final = (
    *("_nodes", "_down", "_manager_addrs", "node_numbers", "_edit_indexes"),
    *("_ingress", "_pools", "images", "index", "format", "effective_format"),
)

#: The attributes of the store that are empty for viewers and deployers.
HIDDEN: Final = (
    *("_epochs", "_containers", "_containers_by_node", "_nodes_by_key", "_cronjob_tools"),
    *("receivers", "silences", "outbox", "web_sessions", "claims", "removed_hosts", "tables"),
)


class _Filtered(Mapping[_K, _V], Generic[_K, _V]):
    """A live mapping. ``show`` returns a row as the caller sees it, or None to leave it out."""

    def __init__(self, rows: Mapping[_K, _V], show: Callable[[_K, _V], _V | None]) -> None:
        self._rows = rows
        self._show = show

    def __getitem__(self, key: _K) -> _V:
        shown = self._show(key, self._rows[key])
        if shown is None:
            raise KeyError(key)
        return shown

    def __iter__(self) -> Iterator[_K]:
        return (key for key, row in self._rows.items() if self._show(key, row) is not None)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def _names(index: NameIndex, visible: Mapping[str, object]) -> NameIndex:
    """The names of the objects whose identifiers are in ``visible``."""
    owners: Any = _Filtered(index.owners, lambda _, ident: ident if ident in visible else None)
    return NameIndex(owners)


def _without_keys(cluster: Cluster) -> Cluster:
    """The cluster without tokens, keys, clients, and settings that may hold passwords."""
    return replace(
        cluster,
        spec=replace(cluster.spec, task_defaults=None),
        root_ca=replace(cluster.root_ca, key=""),
        next_ca=cluster.next_ca and replace(cluster.next_ca, key=""),
        tokens=JoinTokens(worker="", manager=""),
        unlock_key="",
        api_clients=(),
    )


class ScopedView(StoreView):
    """A view with only the objects of a caller's stacks; for a viewer, without values.

    A table that is neither shared nor filtered here is empty.
    """

    def __init__(self, source: StoreView, caller: Caller) -> None:
        super().__init__()
        self.source: Final = source
        self._caller = caller
        self._hides_values = caller.role is ClientRole.VIEWER
        self._cache: dict[tuple[str, str], tuple[object, object]] = {}
        vars(self).update(self.filtered_attributes())
        self.refresh()

    @property
    def has_all_stacks(self) -> bool:
        return self._caller.sees_all_stacks

    def refresh(self) -> None:
        """Copy the attributes that the store replaces instead of changing them in place."""
        vars(self).update({name: vars(self.source)[name] for name in SHARED})
        self._owners = Owners(self.source)
        self.cluster = self.source.cluster and _without_keys(self.source.cluster)

    def filtered_attributes(self) -> dict[str, object]:
        """The filtered tables and indexes, by the name of their attribute in the store."""
        source = self.source
        rules: dict[str, Callable[[Any, Any], object]] = {
            **dict.fromkeys(("_services", "_globals"), self._service),
            **dict.fromkeys(("_tasks", "_unassigned"), self._task),
            **dict.fromkeys(
                ("_tasks_by_service", "_active_tasks", "_stopping", "_evictions", "_steady"),
                self._tasks_of_service,
            ),
            **dict.fromkeys(
                ("_tasks_by_node", "_tasks_by_slot", "_tasks_by_container", "_tasks_by_main"),
                lambda _, tasks: _Filtered(tasks, self._task),
            ),
            "_unsteady": self._row_of_service,
            "_networks": self._network,
            **dict.fromkeys(
                ("_services_by_network", "_sidecars"),
                lambda _, services: _Filtered(services, self._service),
            ),
            "_published": lambda _, idents: self._row_of_service(min(idents), idents),
        }
        indexes = {name: _Filtered(vars(source)[name], show) for name, show in rules.items()}
        rules = {
            "histories": self._history,
            "tombstones": self._row_of_service,
            "listened": self._row_of_service,
            "exclusive_ports": self._row_of_service,
            "stopped": self._row_of_service,
            "confined": self._row_of_service,
            "schedules": self._row_of_service,
            "deployments": self._deployments,
            "plans": self._plans,
            "standings": lambda stack, row: row if self._caller.sees_stack(stack) else None,
            "rehearsals": lambda _, row: (
                Rehearsal(id=row.id, stack=row.stack, phase=row.phase)
                if self._caller.sees_stack(row.stack)
                else None
            ),
            "return_points": lambda _, row: row if self._caller.sees_stack(row.stack) else None,
            "held_for_jobs": self._row_of_service,
            "outcomes": self._row_of_service,
            "removed_services": lambda _, row: row if self._caller.sees_stack(row.stack) else None,
            "certificates": self._certificate,
            "certificate_issuers": lambda _, issuers: replace(
                issuers, root=replace(issuers.root, key=""), account_key=""
            ),
            "backup_settings": lambda _, settings: replace(
                settings, secret=b"", volumes_secret=b""
            ),
            "backup_progress": lambda _, row: row if self._caller.sees_all_stacks else None,
            "encryption_changes": lambda _, row: row if self._caller.sees_all_stacks else None,
            "recoveries": lambda _, recovery: recovery,  # only rows of own services are shown
            "repository_checks": self._repository_check,
            "reported_problems": self._reported_problem,
            "volume_uses": lambda name, uses: (
                uses if sees_volume(self._owners, self._caller, name) else None
            ),
            "grants": lambda selector, grants: (
                grants
                if self._caller.sees_all_stacks or self._caller.has_any_of(selector)
                else None
            ),
        }
        keyed_tables = {
            name: copy_with(vars(source)[name], rows=_Filtered(vars(source)[name].rows, show))
            for name, show in rules.items()
        }
        groups = _Filtered(vars(source.volumes)["_groups"], self._volume_group)
        return {
            **indexes,
            **keyed_tables,
            "service_names": _names(source.service_names, indexes["_services"]),
            "network_names": _names(source.network_names, indexes["_networks"]),
            "secrets": self._files(source.secrets, grant_kinds.SECRET),
            "configs": self._files(source.configs, grant_kinds.CONFIG),
            "volumes": copy_with(source.volumes, _groups=groups),
            "routes": self._routes(source.routes),
        }

    def _routes(self, table: RouteTable) -> RouteTable:
        def of_host(_: str, paths: Mapping[str, tuple[str, RouteRecord]]) -> object:
            return {path: row for path, row in paths.items() if self._sees_service(row[0])} or None

        routes = _Filtered(vars(table)["_routes"], self._row_of_service)
        return copy_with(table, _routes=routes, _hosts=_Filtered(vars(table)["_hosts"], of_host))

    def _certificate(self, host: str, row: HostCertificate) -> HostCertificate | None:
        if not (self._caller.sees_all_stacks or self.routes.of_host(host)):
            return None
        served, order = (
            row.served and replace(row.served, key=""),
            row.order and replace(row.order, key=""),
        )
        return replace(row, served=served, order=order, spare=None)

    def _reported_problem(self, _: str, record: ReportedProblem) -> ReportedProblem | None:
        problem = record.problem
        is_of_node = bool(problem.node_ids) and problem.id == problem.kind.id_for(
            problem.node_ids[0]
        )
        is_seen = is_of_node or self._caller.sees_stack(problem.stack)
        if not self.has_all_stacks:
            problem = problem.without_task_names()
        return replace(record, problem=problem, effects=()) if is_seen else None

    def _shown(self, key: tuple[str, str], stored: _T, hide: Callable[[_T], _T]) -> _T:
        """A stored value; for a viewer without values, cached until the stored one changes."""
        if not self._hides_values:
            return stored
        cached = self._cache.get(key)
        if cached is None or not (cached[0] is stored or cached[0] == stored):
            cached = self._cache[key] = stored, hide(stored)
        return cast("_T", cached[1])

    def cronjob_tool(self) -> Service | None:
        """A service of any stack that runs swarm-cronjob, without values."""
        tool = self.source.cronjob_tool()
        return tool and HIDER.service(tool)

    def _sees_service(self, service_id: str) -> bool:
        if service := self.source.service(service_id):
            return self._caller.sees(service.spec.labels)
        return self._caller.sees(self.source.removed_labels(service_id) or {})

    def _row_of_service(self, service_id: str, row: _T) -> _T | None:
        return row if self._sees_service(service_id) else None

    def _service(self, _: object, service: Service) -> Service | None:
        if not self._caller.sees(service.spec.labels):
            return None
        return self._shown(("service", service.id), service, HIDER.service)

    def _task(self, _: object, task: Task) -> Task | None:
        if not self._sees_service(task.service_id):
            return None
        hide = partial(HIDER.task_spec, task.service_name)
        spec = self._shown(("tasks", task.service_id), task.spec, hide)  # most share one spec
        return task if spec is task.spec else replace(task, spec=spec)

    def _tasks_of_service(self, ident: str, tasks: Mapping[_K, Task]) -> Mapping[_K, Task] | None:
        return self._row_of_service(ident, _Filtered(tasks, self._task))

    def _history(self, ident: str, revisions: tuple[Revision, ...]) -> tuple[Revision, ...] | None:
        if not self._sees_service(ident):
            return None
        return self._shown(("history", ident), revisions, lambda r: tuple(map(HIDER.revision, r)))

    def _deployments(
        self, stack: str, history: tuple[Deployment, ...]
    ) -> tuple[Deployment, ...] | None:
        if not self._caller.sees_stack(stack):
            return None
        history = self._shown(("stack", stack), history, lambda h: tuple(map(HIDER.deployment, h)))
        return tuple(map(self._deployment, history))

    def _deployment(self, deployment: Deployment) -> Deployment:
        """Hide other stacks' services in the message: a port or route conflict can name one."""
        if not deployment.message:
            return deployment
        message = without_foreign_names(self.source, self._caller, deployment.message)
        plain = without_foreign_names(self.source, self._caller, deployment.plain_message)
        return replace(deployment, message=message, plain_message=plain)

    def _plans(self, stack: str, plans: tuple[Plan, ...]) -> tuple[Plan, ...] | None:
        return tuple(map(self._plan, plans)) if self._caller.sees_stack(stack) else None

    def _plan(self, plan: Plan) -> Plan:
        """A plan without its specs, its logins and the names of other stacks' services."""
        if plan.failure is None:
            return plan.without_specs() if plan.is_open else plan
        message = without_foreign_names(self.source, self._caller, plan.failure.message)
        return replace(plan, failure=replace(plan.failure, message=message, plain_message=""))

    def _is_granted(self, kind: GrantKind, name: str) -> bool:
        return any(map(self._caller.has_any_of, self._owners.grantees(kind, name)))

    def _network(self, _: str, network: Network) -> Network | None:
        """A network is visible if it is the caller's, the ingress, granted, or in its use."""
        is_visible = (
            self._caller.sees(network.spec.labels)
            or network.spec.ingress
            or self._is_granted(grant_kinds.NETWORK, network.spec.name)
            or any(self._caller.sees(s.spec.labels) for s in self.source.services_in(network.id))
        )
        return network if is_visible else None

    def _files(self, table: NamedTable[_S], kind: GrantKind) -> NamedTable[_S]:
        def show(_: str, file: _S) -> _S | None:
            if not self._caller.sees(file.spec.labels):
                if kind is grant_kinds.CONFIG and self._deploys_with(file):
                    return file
                return replace(file, data=b"") if self._is_granted(kind, file.spec.name) else None
            return replace(file, data=b"") if self._hides_values else file

        objects = _Filtered(vars(table)["_objects"], show)
        return copy_with(table, _objects=objects, names=_names(table.names, objects))

    def _deploys_with(self, config: Secret | Config) -> bool:
        """Whether a config is the stored ``.env`` of a stack that the caller may deploy."""
        stack = stack_of_dotenv(config.spec.name, config.spec.labels)
        return bool(stack) and self._caller.has(Permission.DEPLOY) and self._caller.has_stack(stack)

    def _repository_check(self, _: str, check: RepositoryCheck) -> RepositoryCheck:
        """The checks of a repository, without the damaged backups of other stacks' volumes."""
        if check.damage is None or self._caller.sees_all_stacks:
            return check
        own = tuple(
            backup
            for backup in check.damage.backups
            if backup.names
            if all(sees_volume(self._owners, self._caller, name) for name in backup.names)
        )
        return replace(check, damage=replace(check.damage, backups=own))

    def _volume_group(self, _: str, group: VolumeGroup) -> VolumeGroup | None:
        """Show a volume group if its services are visible; without services, if its volumes are."""
        services = [ident for ident, _ in group.owners if self.source.service(ident)]
        claimed = (sees_volume(self._owners, self._caller, name) for name in group.names)
        return group if all(map(self._sees_service, services) if services else claimed) else None
