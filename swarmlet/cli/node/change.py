"""``node update``, ``promote``, ``demote``, ``lead``, ``drain`` and ``activate``."""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import current_context, polling, tasks
from swarmlet.cli.common.labels import warn_of_ignored_labels
from swarmlet.cli.common.loose_journals import warn_of_journals_on_node
from swarmlet.cli.common.options import NODE, TIMEOUT
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.risks import warn_of_lockouts
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import BadValue, DidNotConverge, PartialFailure, UsageError
from swarmlet.cli.node import moved, reports
from swarmlet.cli.node.show import get_node, resolve_node
from swarmlet.client.api import RemoteError, encode_filters
from swarmlet.client.objects import write_spec
from swarmlet.client.typed import ask, decode
from swarmlet.errors import SwarmletError
from swarmlet.model.access.grants import command_to_allow_managers
from swarmlet.model.api.docker.nodes import NODES, ApiNode
from swarmlet.model.api.nodes import LEAD
from swarmlet.model.json_types import Json
from swarmlet.model.objects import NodeCause
from swarmlet.model.reboots import Outlook
from swarmlet.model.volumes.reports import DrainWait
from swarmlet.runtime.plain_text import one_line

NODE_NAMES: Final = click.argument("node", nargs=-1, required=True, type=NODE)


def edit_node(app: App, name: str, edit: Callable[[Json], bool]) -> bool:
    """Read a node, edit its spec, and write it back if ``edit`` returns True."""

    def update() -> bool:
        document = resolve_node(app, name)
        node = decode(document, ApiNode)
        if not edit(document["Spec"]):
            return False
        write_spec(app.client, NODES, node, document["Spec"])
        new_role = decode(document, ApiNode).spec.role
        if new_role != node.spec.role:
            current_context.record_role(app, node.id, new_role)
        return True

    return polling.retry_on_conflict(update)


class _UpdateOptions(TypedDict):
    availability: str | None
    role: str | None
    label_add: tuple[str, ...]
    label_rm: tuple[str, ...]


@click.command(
    epilog=example("swarmlet node update --label-add zone=a wrk-1", "swarmlet node update --help")
)
@click.option(
    "--availability",
    type=click.Choice(["active", "pause", "drain"]),
    help="active runs tasks, pause gets no new ones, drain runs none.",
)
@click.option("--role", type=click.Choice(["worker", "manager"]), help="Role of the node.")
@click.option("--label-add", multiple=True, metavar="KEY=VALUE", help="Add or change a label.")
@click.option("--label-rm", multiple=True, metavar="KEY", help="Remove a label.")
@click.argument("node", type=NODE)
@pass_app
def update(app: App, /, node: str, **given: Unpack[_UpdateOptions]) -> None:
    """Change a node's availability, role or labels."""
    if not any(given.values()):
        raise UsageError("nothing to change", advice="give at least one option; --help lists them")
    for label in given["label_add"]:
        if not label.partition("=")[0]:
            raise BadValue(f"--label-add {label!r}: a label is written KEY=VALUE")
    added = {k: v for k, _, v in (label.partition("=") for label in given["label_add"])}

    def edit(spec: Json) -> bool:
        kept = {k: v for k, v in (spec.get("Labels") or {}).items() if k not in given["label_rm"]}
        spec["Labels"] = kept | added
        spec["Availability"] = given["availability"] or spec["Availability"]
        spec["Role"] = given["role"] or spec["Role"]
        return True

    if given["availability"] == "drain":
        _warn_of_drain(app, node)
    elif given["availability"] == "pause":
        _warn_of_last_worker(app, node)
    edit_node(app, node, edit)
    if given["role"]:
        warn_of_lockouts(app)
    warn_of_ignored_labels(app, list(added), "node")
    app.out(node)


def set_spec(app: App, name: str, key: str, value: str) -> bool:
    """Set a node's ``Role`` or ``Availability``; returns whether it had another one."""
    has_changed = False

    def edit(spec: Json) -> bool:
        nonlocal has_changed
        has_changed = spec.get(key) != value
        spec[key] = value
        return has_changed or key == "Role"  # the daemon then waits for an earlier change too

    edit_node(app, name, edit)
    return has_changed


def split_off_own_node(app: App, names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the names of other nodes, and those of the node that answers this command.

    A command that demotes takes the latter last: a worker would refuse the rest of its work.
    """
    own = []
    if len(names) > 1:
        with suppress(SwarmletError):  # the command reports it for each name
            own_id = app.client.node_id()
            own = [name for name in names if _is_name_of(app, name, own_id)]
    return [name for name in names if name not in own], own


def _is_name_of(app: App, name: str, node_id: str) -> bool:
    with suppress(RemoteError):  # an unknown name must not hide the names after it
        return get_node(app, name).id == node_id
    return False


def _set_roles(app: App, names: Sequence[str], role: str) -> None:
    others, own = split_off_own_node(app, names) if role == "worker" else (names, [])
    done: set[str] = set()

    def set_role(name: str) -> None:
        # A node that has demoted itself would refuse the request for a second name of it.
        is_repeated = name in own and not done.isdisjoint(own)
        has_changed = not is_repeated and set_spec(app, name, "Role", role)
        done.add(name)
        app.out(f"Node {name} {'is now' if has_changed else 'was already'} a {role}.")

    try:
        for_each_name(app, [*others, *own], set_role)
    except PartialFailure:
        if done:  # one failure must not hide what the other changes do to deployers
            warn_of_lockouts(app)
        raise
    warn_of_lockouts(app)


@click.command(epilog=example("swarmlet node promote wrk-1"))
@NODE_NAMES
@pass_app
def promote(app: App, node: tuple[str, ...]) -> None:
    """Make nodes managers, and wait until they vote."""
    _set_roles(app, node, "manager")


@click.command(epilog=example("swarmlet node demote mgr-3"))
@NODE_NAMES
@pass_app
def demote(app: App, node: tuple[str, ...]) -> None:
    """Make managers workers. A manager that the quorum needs stays a manager."""
    _set_roles(app, node, "worker")


@click.command(epilog=example("swarmlet node lead mgr-2"))
@click.argument("node", type=NODE)
@pass_app
def lead(app: App, node: str) -> None:
    """Make a manager the leader, for example before you stop the present leader."""
    ask(app.client, LEAD, id=get_node(app, node).id)
    app.out(f"Node {node} is the leader.")


@click.command(epilog=example("swarmlet node drain wrk-2", "swarmlet node drain --wait wrk-2"))
@NODE_NAMES
@click.option(
    "--wait", is_flag=True, help="Wait until the nodes are empty, and what has moved serves."
)
@TIMEOUT
@pass_app
def drain(app: App, node: tuple[str, ...], timeout: str, *, wait: bool) -> None:
    """Move all tasks to other nodes, and run no new tasks on these nodes."""
    limit = parse_timeout(timeout) if wait else None
    if timeout and not wait:
        app.warn("--timeout has no effect without --wait")

    def drain_node(name: str) -> None:
        _warn_of_drain(app, name, waits=wait)
        replicas = moved.leaving(app, get_node(app, name).id) if wait else set()
        start = app.monotonic()
        set_spec(app, name, "Availability", "drain")
        if wait:
            wait_until_drained(app, name, limit)
            time_left = None if limit is None else limit - (app.monotonic() - start)
            moved.wait_until_serving(app, name, replicas, time_left)
        app.out(f"Node {name} is {'empty' if wait else 'draining'}.")

    for_each_name(app, node, drain_node)


def wait_until_drained(app: App, name: str, limit: float | None, *, patient: bool = True) -> None:
    """Wait until a drained node runs no tasks, and others have its volumes, images and visitors.

    Unless it is ``patient``, it gives up on volumes that no other node can take.
    """
    node_id = get_node(app, name).id
    _wait_empty(app, name, node_id, limit, patient=patient)
    for loss in reports.volume_losses(app, node_id):
        if loss.last_copy_failed:
            raise DidNotConverge(
                f"{name} runs no tasks, but {loss.message}; "
                f"there is no last copy: {loss.last_copy_failed}",
                advice=f"keep the disk of {name}: the tasks wait for it, and no copy takes over",
            )
        app.warn(f"{loss.message}; it stays there")
    _wait_for_image_copies(app, name, node_id, limit)
    wait_for_load_balancers(app, name, node_id)


def wait_for_load_balancers(app: App, name: str, node_id: str) -> None:
    """Give whatever checks a node's health path the time to act on its new answer."""
    seconds = next(polling.poll(app, lambda: reports.visitors(app, node_id))).notice_left
    if seconds:
        app.note(f"{name}: load balancers and DNS get {math.ceil(seconds)} s to follow its health")
        app.sleep(seconds)


def _warn_of_drain(app: App, name: str, *, waits: bool = False) -> None:
    node_id = get_node(app, name).id
    for line in reports.visitors(app, node_id).drain_warnings(name):
        app.warn(line)
    _warn_of_last_worker(app, name)
    warn_of_journals_on_node(app, node_id)
    budgets = reports.drain_budgets(app, node_id)
    for line in budgets.warnings:
        app.warn(line)
    if not waits:  # the wait prints these lines itself
        for line in budgets.waiting:
            app.warn(line)


def _warn_of_last_worker(app: App, name: str) -> None:
    outlook = reports.reboot_outlook(app, get_node(app, name).id) or Outlook()
    for stack in sorted(outlook.stacks_without_worker):
        app.warn(
            f"the tasks of {stack} can run nowhere but on {name}, because a deployer's tasks need "
            "a worker and no other one can take them; add or activate one, or allow managers: "
            f"{command_to_allow_managers(stack)}"
        )


def _wait_for_image_copies(app: App, name: str, node_id: str, limit: float | None) -> None:
    """Wait until the images stored on a drained node have been copied to active nodes."""
    start = app.monotonic()
    with app.note_if_slow(f"{name}: copying its images to other nodes"):
        while (progress := reports.image_copies(app, node_id)).pending:
            if limit is not None and app.monotonic() - start > limit:
                raise DidNotConverge(
                    f"{name} runs no tasks, but its images are still being copied",
                    advice="keep it running, and repeat the command",
                )
    if progress.failed:
        raise DidNotConverge(
            f"{name} runs no tasks, but {progress.problem}",
            advice=f"keep the disk of {name} and repeat the command, or push the images again",
        )
    if progress.problem:
        app.warn(progress.problem)


class _Drain(NamedTuple):
    """The tasks and volumes that are still on a drained node at one poll."""

    node: ApiNode
    live_tasks: int
    volumes: list[DrainWait]
    #: A line for each task that a budget keeps on the node, and for each one-off.
    budget_waits: tuple[str, ...]

    @property
    def left(self) -> int:
        # The last changes of a volume are copied after its tasks have stopped.
        return self.live_tasks or len(self.volumes)

    @property
    def lacks_targets(self) -> bool:
        """Whether the drain waits only for volumes that no other node can take."""
        if self.budget_waits or not self.volumes:
            return False
        return all(volume.lacks_target for volume in self.volumes)


def _read_drain(app: App, node_id: str) -> _Drain:
    node_tasks = tasks.fetch_tasks(app, encode_filters(node=[node_id]))
    live_tasks = sum(task.status.state in LIVE for task in node_tasks)
    volumes = reports.moving_volumes(app, node_id)
    budgets = reports.drain_budgets(app, node_id)
    live_tasks += budgets.one_offs
    budget_waits = budgets.waiting if live_tasks else ()
    return _Drain(get_node(app, node_id), live_tasks, volumes, budget_waits)


def _wait_empty(app: App, name: str, node_id: str, limit: float | None, *, patient: bool) -> None:
    volume_lines: set[str] = set()
    budget_lines: tuple[str, ...] = ()
    start = last_hope = app.monotonic()
    before = 0
    for drain in polling.poll(app, lambda: _read_drain(app, node_id)):
        if drain.node.spec.availability != "drain":
            # Its tasks would stay for ever; and if it has none, it may get some at any moment.
            raise DidNotConverge(
                f"{name} is no longer drained: "
                f"its availability has been set to {drain.node.spec.availability} meanwhile",
                advice="ask whoever has changed it, and repeat the command",
            )
        moving = [volume.message for volume in drain.volumes]
        for line in (*moving, *drain.budget_waits):
            if line not in volume_lines and line not in budget_lines:
                app.note(one_line(line))
        volume_lines.update(moving)
        budget_lines = drain.budget_waits
        if not drain.left:
            return
        # A node that has shut down stops its tasks, but cannot report that. Volumes may remain.
        if not volume_lines and drain.node.cause == NodeCause.SHUT_DOWN:
            app.note(f"{name} has left the cluster or shut down")
            return
        if drain.left != before:
            before = drain.left
            app.note(f"{name}: {count_of(drain.left, 'task')} still running")
        if limit is None:
            # Without a time limit, a drain that cannot end would be waited for for ever.
            obstacle = _drain_obstacle(name, drain, patient=patient)
            if obstacle is None:
                last_hope = app.monotonic()
            elif app.monotonic() - last_hope > polling.SILENCE:
                raise obstacle
        elif app.monotonic() - start > limit:
            message = f"{name} still runs {count_of(drain.left, 'task')}"
            if budget_lines:
                message += f"; {one_line(budget_lines[0])}"
            raise DidNotConverge(message, advice=f"swarmlet node ps {name}")


def _drain_obstacle(name: str, drain: _Drain, *, patient: bool) -> DidNotConverge | None:
    """The error for a drain that cannot end as things are; None if waiting may help."""
    if drain.node.status.state == "down":
        return DidNotConverge(
            f"{name} is drained, but it is down and its tasks may still run there",
            advice="start it again, or wait for it; only if it is lost for good, switch it off "
            f"and run swarmlet node rm {name}",
        )
    if drain.lacks_targets and not patient:
        advice = "make another node suit those tasks, or add --force"
        return DidNotConverge(drain.volumes[0].message, advice=advice)
    return None


#: States of a task that has a container, or soon will.
LIVE: Final = frozenset({"accepted", "preparing", "ready", "starting", "running"})


@click.command(epilog=example("swarmlet node activate wrk-2"))
@NODE_NAMES
@pass_app
def activate(app: App, node: tuple[str, ...]) -> None:
    """Let drained or paused nodes run new tasks again."""

    def activate_node(name: str) -> None:
        set_spec(app, name, "Availability", "active")
        app.out(f"Node {name} is active.")

    for_each_name(app, node, activate_node)
