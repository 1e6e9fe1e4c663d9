"""Resolves a client's names of services, stacks and tasks to the logs that it may read."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import trio
from msgspec.structs import replace

from swarmlet.api.handler import ApiCall
from swarmlet.control.access.ownership import expand_patterns
from swarmlet.errors import About, NotFound, SwarmletError
from swarmlet.features.logs.messages import FIND_LOGS
from swarmlet.model.logs.lines import REQUESTS, LogOrigin, LogSelector
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Node, Service, Task
from swarmlet.rpc.nodes import for_each_node
from swarmlet.runtime.pacing import run_step
from swarmlet.state.lookup import find_service, find_task
from swarmlet.state.store import StoreView

#: Timeout in seconds for a node's search for a removed service, stack or task.
FIND_TIMEOUT: Final = 10.0


class LogSelection(NamedTuple):
    """The selected logs. ``listed_tasks`` is set if only tasks in the state are selected."""

    selector: LogSelector
    listed_tasks: tuple[Task, ...] = ()

    @property
    def may_have_removed_tasks(self) -> bool:
        """Whether any node may have selected logs, whatever the state lists."""
        return not self.listed_tasks

    @property
    def is_of_requests(self) -> bool:
        return any(ident.endswith(REQUESTS) for ident in self.selector.service_ids)

    def node_ids(self, view: StoreView) -> list[str]:
        """The nodes that may have selected logs."""
        if self.listed_tasks:
            tasks = (view.task(task.id) or task for task in self.listed_tasks)
            return sorted({task.node_id for task in tasks if task.node_id})
        return sorted(node.id for node in view.nodes())

    def removed_node_ids(self, view: StoreView) -> list[str]:
        """The former nodes of selected tasks that are still listed. Their logs are out of reach."""
        tasks = (t for ident in self.selector.service_ids for t in view.tasks_of_service(ident))
        return sorted({t.node_id for t in tasks if t.container_id and not view.node(t.node_id)})

    def is_finished(self, view: StoreView) -> bool:
        """Whether no further selected task will start."""
        tasks = filter(None, map(view.task, self.selector.tasks))
        return not (
            any(view.service(ident.removesuffix(REQUESTS)) for ident in self.selector.service_ids)
            or any(not task.status.state.ended for task in tasks)
            or any(_stack_services(view, stack) for stack in self.selector.stacks)
        )


def _stack_services(view: StoreView, stack: str) -> list[Service]:
    return [s for s in view.services() if s.spec.labels.get(STACK_LABEL) == stack]


def may_read(call: ApiCall, origin: LogOrigin) -> bool:
    """Whether the caller sees the service of a log or, if that was removed, its former stack."""
    service = call.unfiltered.view().service(origin.service_id.removesuffix(REQUESTS))
    return (
        call.caller.sees(service.spec.labels) if service else call.caller.sees_stack(origin.stack)
    )


def routed_services(view: StoreView, reference: str) -> list[str]:
    """The names of the services with routes for a host name or URL; all if that is empty."""
    try:
        host = urlsplit(reference if "://" in reference else f"//{reference}").hostname or ""
    except ValueError:
        return []
    routes = view.routes.of_host(host) or view.routes.of_host(f"*.{host.partition('.')[2]}")
    ids = [ident for ident, _ in routes.values()] if reference else view.routes
    return [service.spec.name for service in map(view.service, ids) if service]


async def select_logs(
    call: ApiCall,
    view: StoreView,
    *,
    services: Sequence[str] = (),
    stacks: Sequence[str] = (),
    tasks: Sequence[str] = (),
    kind: str = "",
) -> LogSelection:
    """Resolve references. A service's name also selects earlier services with that name.

    With the ``kind`` REQUESTS, the services' requests are selected in place of their tasks.
    Raises NotFound if neither the state nor a node has anything for one of them.
    """
    caller = call.caller
    base = LogSelector()
    if not caller.sees_all_stacks:
        visible = expand_patterns(call.unfiltered.view(), caller.stacks)
        base = LogSelector(visible_stacks=frozenset(visible))
    service_ids, names, task_references = set[str](), set[str](), list[str]()
    listed_tasks, unlisted = list[Task](), dict[About, LogSelector]()
    for reference in services:
        try:
            service = find_service(view, reference)
            service_ids.add(service.id)
            names |= {reference} & {service.spec.name}
        except NotFound:
            names.add(reference)
            unlisted[About("service", (reference,))] = replace(
                base, service_names=frozenset({reference + kind})
            )
    for stack in stacks:
        members = _stack_services(view, stack)
        service_ids |= {service.id for service in members}
        if not members:
            unlisted[About("stack", (stack,))] = replace(base, stacks=frozenset({stack}))
    for reference in tasks:
        try:
            listed_tasks.append(await run_step(lambda: find_task(view, reference)))  # noqa: B023
            task_references.append(listed_tasks[-1].id)
        except NotFound:
            task_references.append(reference)
            unlisted[About("task", (reference,))] = replace(base, tasks=(reference,))
    if unlisted:
        await _require_on_nodes(call, list(view.nodes()), unlisted)
    only_listed = not (services or stacks or unlisted)
    selector = replace(
        base,
        service_ids=frozenset(ident + kind for ident in service_ids),
        service_names=frozenset(name + kind for name in names),
        stacks=frozenset(stacks),
        tasks=tuple(task_references),
        task_services={task.id: task.service_id for task in listed_tasks if task.container_id},
        visible_stacks=None if only_listed else base.visible_stacks,
    )
    return LogSelection(selector, tuple(listed_tasks) if only_listed else ())


async def _require_on_nodes(
    call: ApiCall, nodes: Sequence[Node], selectors: dict[About, LogSelector]
) -> None:
    """Raise NotFound for the first subject of which no node has a log that the caller may read."""
    found = set[About]()
    silent = {node.id: node.hostname for node in nodes}

    async def search(node: Node) -> None:
        with trio.move_on_after(FIND_TIMEOUT), suppress(SwarmletError):
            reply = await call.backend.nodes().call(node.id, FIND_LOGS, list(selectors.values()))
            del silent[node.id]
            for subject, origins in zip(selectors, reply, strict=False):
                if any(may_read(call, origin) for origin in origins):
                    found.add(subject)

    await for_each_node(nodes, search)
    for subject in selectors:
        if subject not in found:
            names = ", ".join(sorted(silent.values())[:5])
            advice = names and f"nodes that are down or older were not searched for logs: {names}"
            raise NotFound(
                f"{subject.kind} {subject.names[0]} not found", advice=advice, about=subject
            )
