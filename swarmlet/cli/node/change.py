"""``node update``, ``promote``, ``demote``, ``lead``, ``drain`` and ``activate``."""

from collections.abc import Callable
from typing import Final

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import current_context, polling, tasks
from swarmlet.cli.common.api_objects import ApiNode, decode
from swarmlet.cli.common.labels import warn_of_ignored_labels
from swarmlet.cli.common.message_codes import NodeCondition, lacks_target, node_condition
from swarmlet.cli.common.options import NODE, TIMEOUT
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import BadValue, DidNotConverge, UsageError
from swarmlet.cli.node.show import resolve_node
from swarmlet.client.api import encode_filters, quote_segment
from swarmlet.model.json_types import Json
from swarmlet.runtime.plain_text import one_line

NODES: Final = click.argument("node", nargs=-1, required=True, type=NODE)


def edit_node(app: App, name: str, edit: Callable[[Json], bool]) -> bool:
    """Read a node, edit its spec, and write it back if ``edit`` returns True."""

    def update() -> bool:
        node = resolve_node(app, name)
        spec = node["Spec"]
        role = spec.get("Role")
        if not edit(spec):
            return False
        query = {"version": str(node["Version"]["Index"])}
        app.client.post(f"/nodes/{quote_segment(node['ID'])}/update", spec, query)
        if spec.get("Role") != role:
            current_context.record_role(app, node["ID"], spec["Role"])
        return True

    return polling.retry_on_conflict(update)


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
def update(app: App, /, node: str, **given: Json) -> None:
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
    edit_node(app, node, edit)
    warn_of_ignored_labels(app, list(added), "node")
    app.out(node)


def set_spec(app: App, name: str, key: str, value: str) -> bool:
    """Set a node's ``Role`` or ``Availability``; returns whether it had another one."""
    has_changed = False

    def edit(spec: Json) -> bool:
        nonlocal has_changed
        has_changed, spec[key] = spec.get(key) != value, value
        return has_changed or key == "Role"  # the daemon then waits for an earlier change too

    edit_node(app, name, edit)
    return has_changed


def _role(app: App, names: tuple[str, ...], role: str) -> None:
    def set_role(name: str) -> None:
        has_changed = set_spec(app, name, "Role", role)
        app.out(f"Node {name} {'is now' if has_changed else 'was already'} a {role}.")

    for_each_name(app, names, set_role)


@click.command(epilog=example("swarmlet node promote wrk-1"))
@NODES
@pass_app
def promote(app: App, node: tuple[str, ...]) -> None:
    """Make nodes managers, and wait until they vote."""
    _role(app, node, "manager")


@click.command(epilog=example("swarmlet node demote mgr-3"))
@NODES
@pass_app
def demote(app: App, node: tuple[str, ...]) -> None:
    """Make managers workers. A manager that the quorum needs stays a manager."""
    _role(app, node, "worker")


@click.command(epilog=example("swarmlet node lead mgr-2"))
@click.argument("node", type=NODE)
@pass_app
def lead(app: App, node: str) -> None:
    """Make a manager the leader, for example before you stop the present leader."""
    app.client.post(f"/swarmlet/nodes/{quote_segment(resolve_node(app, node)['ID'])}/lead")
    app.out(f"Node {node} is the leader.")


@click.command(epilog=example("swarmlet node drain wrk-2", "swarmlet node drain --wait wrk-2"))
@NODES
@click.option("--wait", is_flag=True, help="Wait until the nodes run no tasks.")
@TIMEOUT
@pass_app
def drain(app: App, node: tuple[str, ...], timeout: str, *, wait: bool) -> None:
    """Move all tasks to other nodes, and run no new tasks on these nodes."""
    limit = parse_timeout(timeout) if wait else None

    def drain_node(name: str) -> None:
        _warn_of_drain(app, name, waits=wait)
        set_spec(app, name, "Availability", "drain")
        if wait:
            wait_until_drained(app, name, limit)
        app.out(f"Node {name} is {'empty' if wait else 'draining'}.")

    for_each_name(app, node, drain_node)


def wait_until_drained(app: App, name: str, limit: float | None, *, patient: bool = True) -> None:
    """Wait until a drained node runs no tasks, and others have its volumes and images.

    Unless it is ``patient``, it gives up on volumes that no other node can take.
    """
    node_id = resolve_node(app, name)["ID"]
    _wait_empty(app, name, node_id, limit, patient=patient)
    for loss in node_report(app, node_id, "volume-losses"):
        if loss["LastCopyFailed"]:
            raise DidNotConverge(
                f"{name} runs no tasks, but {loss['Message']}; "
                f"there is no last copy: {loss['LastCopyFailed']}",
                advice=f"keep the disk of {name}: the tasks wait for it, and no copy takes over",
            )
        app.warn(f"{loss['Message']}; it stays there")
    _wait_for_image_copies(app, name, node_id, limit)


def node_report(app: App, node_id: str, topic: str) -> Json:
    """Fetch ``/swarmlet/nodes/ID/TOPIC``. The answer of a manager that is too old is empty."""
    return app.client.find(f"/swarmlet/nodes/{quote_segment(node_id)}/{topic}") or {}


def _warn_of_drain(app: App, name: str, *, waits: bool = False) -> None:
    budgets = node_report(app, resolve_node(app, name)["ID"], "budgets")
    for line in budgets.get("Warnings", []) + ([] if waits else budgets.get("Waiting", [])):
        app.warn(line)


def _wait_for_image_copies(app: App, name: str, node_id: str, limit: float | None) -> None:
    """Wait until the images stored on a drained node have been copied to active nodes."""
    start = app.monotonic()
    with app.note_if_slow(f"{name}: copying its images to other nodes"):
        while (progress := node_report(app, node_id, "image-copies")).get("Pending"):
            if limit is not None and app.monotonic() - start > limit:
                raise DidNotConverge(
                    f"{name} runs no tasks, but its images are still being copied",
                    advice="keep it running, and repeat the command",
                )
    if progress.get("Failed"):
        raise DidNotConverge(
            f"{name} runs no tasks, but {progress['Problem']}",
            advice=f"keep the disk of {name} and repeat the command, or push the images again",
        )
    if progress.get("Problem"):
        app.warn(progress["Problem"])


def _wait_empty(app: App, name: str, node_id: str, limit: float | None, *, patient: bool) -> None:
    moved: set[str] = set()
    held: list[str] = []
    start = last_hope = app.monotonic()
    before = 0

    def read() -> tuple[ApiNode, int, Json, Json]:
        node_tasks = tasks.fetch_tasks(app, encode_filters(node=[node_id]))
        count = sum(task.status.state in LIVE for task in node_tasks)
        # The last changes of a volume are copied after its tasks have stopped.
        moving = node_report(app, node_id, "moving-volumes")
        waiting = node_report(app, node_id, "budgets").get("Waiting", []) if count else []
        return decode(resolve_node(app, node_id), ApiNode), count or len(moving), moving, waiting

    for node, left, moving, waiting in polling.poll(app, read):
        for line in (line for line in (*moving, *waiting) if line not in {*moved, *held}):
            app.note(one_line(line))
        moved.update(moving)
        held = waiting
        if not left:
            return
        # A node that has shut down stops its tasks, but cannot report that. Volumes may remain.
        if not moved and node_condition(node) is NodeCondition.SHUT_DOWN:
            app.note(f"{name} has left the cluster or shut down")
            return
        if left != before:
            app.note(f"{name}: {count_of(before := left, 'task')} still running")
        if limit is not None and app.monotonic() - start > limit:
            raise DidNotConverge(
                "; ".join((f"{name} still runs {left} tasks", *map(one_line, held[:1]))),
                advice=f"swarmlet node ps {name}",
            )
        is_stuck = moving and not waiting and all(map(lacks_target, moving))
        if limit is not None or (node.status.state != "down" and (patient or not is_stuck)):
            last_hope = app.monotonic()
        elif app.monotonic() - last_hope > polling.SILENCE:
            gone = DidNotConverge(
                f"{name} is drained, but it is down and its tasks may still run there",
                advice=f"start it again, or switch it off and run swarmlet node rm {name}",
            )
            advice = "change the constraints, or add --force"
            raise gone if node.status.state == "down" else DidNotConverge(moving[0], advice=advice)


#: States of a task that has a container, or soon will.
LIVE: Final = frozenset({"accepted", "preparing", "ready", "starting", "running"})


@click.command(epilog=example("swarmlet node activate wrk-2"))
@NODES
@pass_app
def activate(app: App, node: tuple[str, ...]) -> None:
    """Let drained or paused nodes run new tasks again."""

    def activate_node(name: str) -> None:
        set_spec(app, name, "Availability", "active")
        app.out(f"Node {name} is active.")

    for_each_name(app, node, activate_node)
