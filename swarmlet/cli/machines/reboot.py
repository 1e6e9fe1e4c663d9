"""``node reboot``: drain a node, reboot it, and wait until its services have recovered.

The progress is in a label of each node (:mod:`swarmlet.model.reboots`), not on this computer.
"""

import shlex
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import click
from msgspec.structs import replace

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import polling
from swarmlet.cli.common.loose_journals import warn_of_journals_on_node
from swarmlet.cli.common.options import NODE, YES
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.times import parse_duration_option
from swarmlet.cli.errors import CliError, DidNotConverge, UsageError
from swarmlet.cli.machines.core import plan
from swarmlet.cli.machines.core.plan import ClusterNode
from swarmlet.cli.machines.discovery import NodeFinder
from swarmlet.cli.machines.machine import Machine, closing_all, parse_nodes, run_on_each
from swarmlet.cli.machines.rolling_upgrade import CONTINUE, PAUSE, require_up, wait_until_up
from swarmlet.cli.machines.ssh import LoginFailed, last_line
from swarmlet.cli.node.change import edit_node, wait_for_load_balancers, wait_until_drained
from swarmlet.cli.node.reports import reboot_outlook, visitors
from swarmlet.cli.node.show import get_node
from swarmlet.client.typed import ask, decode
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.system import UnlockKey
from swarmlet.model.api.nodes import LEAD
from swarmlet.model.json_types import Json
from swarmlet.model.reboots import PROGRESS, Outlook, Reboot
from swarmlet.runtime.clock import utc_now
from swarmlet.runtime.plain_text import one_line

T = TypeVar("T")

#: Seconds for which a repeated command skips a rebooted node. Later, there may be new patches.
_DONE_FOR: Final = 24 * 3600

#: The timeout of the user's command. It is long, because a half-done system upgrade does harm.
_RUN_WITHIN: Final = 4 * 3600.0

#: Seconds for which a node that is not back yet needs no explanation.
_QUIET_FOR: Final = 60.0

#: The command writes to a file, so that it outlives a lost connection. No reboot cuts it short.
_RUN: Final = """
log=/var/log/swarmlet-reboot.log; export DEBIAN_FRONTEND=noninteractive; (umask 077; touch $log)
flock -o /run/swarmlet-reboot.lock bash -c "exec >$log 2>&1; "{}
status=$?; tail $log; exit $status
"""
_REBOOT: Final = """
flock -n /run/swarmlet-reboot.lock true || { echo an earlier --run has not ended; exit 1; }
trap '' TERM HUP; PATH=$PATH:/usr/sbin:/sbin; reboot"""

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


@click.command(
    epilog=example(
        "swarmlet node reboot wrk-1",
        "swarmlet node reboot --all --run 'apt-get update && apt-get -y upgrade'",
    )
)
@click.argument("node", nargs=-1, type=NODE)
@click.option("--all", "every", is_flag=True, help="Reboot all nodes.")
@click.option(
    "--skip", multiple=True, type=NODE, metavar="NODE", help="Leave this node out; repeatable."
)
@click.option(
    "--run", default="", metavar="COMMAND", help="Run this as root before each node's reboot."
)
@click.option(
    "--login",
    multiple=True,
    metavar="USER@HOST",
    help="The login of a node that is not found otherwise; repeatable.",
)
@click.option("--timeout", default="15m", metavar="TIME", help="Limit of each wait (default: 15m).")
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@YES
@pass_app
def reboot(  # noqa: PLR0913 - its options
    app: App,
    *,
    node: tuple[str, ...],
    every: bool,
    skip: tuple[str, ...],
    run: str,
    login: tuple[str, ...],
    timeout: str,
    dry_run: bool,
    yes: bool,
) -> None:
    """Drain and reboot nodes over ssh, one at a time, within the budgets and the quorum.

    The command first shows which services and sites would be interrupted. Before each reboot, it
    waits for the node's one-off commands to end; afterwards, it waits until everything serves
    again. It stops at the first node that does not come back; repeat it to continue.
    """
    if bool(node) == every:
        raise UsageError("name the nodes or give --all", advice="swarmlet node ls lists the nodes")
    rolling = RollingReboot(app, run, parse_duration_option("--timeout", timeout) / 1e9)
    rolling.plan(node, skip)
    if not dry_run:
        rolling.run(login, assume_yes=yes)


class RollingReboot:
    """Reboots nodes after ``command``. Each wait lasts for at most ``limit`` seconds."""

    def __init__(self, app: App, command: str, limit: float) -> None:
        self._app = app
        self._command = command
        self._limit = limit
        self._wanted: list[ClusterNode] = []
        self._pending: list[ClusterNode] = []
        self._skipped: set[str] = set()
        self._nodes: list[ClusterNode] = []
        self._unlock_key = ""
        #: The state in which an interruption would leave the node, for the user.
        self._state = ""
        #: The progress that this command has stored last, while that node's turn lasts.
        self._recorded: Reboot | None = None

    def plan(self, names: Sequence[str], skip: Sequence[str]) -> None:
        """Choose the nodes, and print what their reboots would do. Changes nothing."""
        app = self._app
        named = {get_node(app, name).id for name in names}
        self._skipped = {get_node(app, name).id for name in skip}
        nodes = self._nodes = parse_nodes(app.client.get("/nodes"))
        chosen = (named or {node.id for node in nodes}) - self._skipped
        self._wanted = [node for node in nodes if node.id in chosen]
        self._pending = [node for node in self._wanted if not _is_done(node)]
        self._pending = self._check_cluster()
        for node in filter(_is_done, self._wanted):
            app.out(one_line(f"{node.hostname}: was rebooted already, by a run that did not end"))
        for node in self._pending:
            for line in self._effects(node):
                app.out(one_line(f"{node.hostname}: {line}"))

    def _effects(self, node: ClusterNode) -> list[str]:
        """Lines that tell the user what the reboot of one node will do."""
        outlook = self._outlook(node)
        lines = ["goes on where an earlier run stopped"] if _is_in_turn(node) else []
        lines += (f"interrupts {text}" for text in outlook.interrupted)
        sites = visitors(self._app, node.id).lines()
        lines += sites
        # After the drain of an earlier run, "no service" would hide what is down already.
        is_drained = _is_in_turn(node) and not outlook.serving
        if not (outlook.interrupted or sites or is_drained):
            lines.append("interrupts no service")
        lines += outlook.waiting
        lines += outlook.warnings
        managers = sum(bool(other.manager_address) for other in self._nodes)
        if node.manager_address and managers < 3:
            lines.append("no quorum while it reboots: tasks run on, but nothing can change")
        return lines

    def run(self, logins: Sequence[str], *, assume_yes: bool) -> None:
        """Carry out the plan, after a check of all machines and a confirmation."""
        app = self._app
        finder = NodeFinder(app, parse_nodes(app.client.get("/nodes")), "--login")
        with closing_all(finder.opened):
            try:
                for node in self._pending:  # a node seldom has a login to itself
                    if isinstance(app.path, Path) and node.hostname == socket.gethostname():
                        raise _runs_here(node)
                machines = finder.find(self._pending, logins)
                if self._read_unlock_key():
                    app.warn("keep the unlock key at hand, in case this stops: swarmlet unlock-key")
                by_machine = {machines[node.id]: node for node in self._pending}
                run_on_each(app, list(by_machine), lambda m: self._check_machine(by_machine[m], m))
            except SwarmletError as error:
                error.outcome = "No node was rebooted."
                raise
            if self._pending:
                question = f"This reboots {count_of(len(self._pending), 'node')}."
                app.confirm(question, assume_yes=assume_yes)
            while self._pending:
                self._state = ""
                try:
                    self._pending = self._check_cluster(self._limit)
                    self._take_turn(self._pending[0], machines[self._pending[0].id])
                except SwarmletError as error:
                    error.outcome = self._describe_stop()
                    self._record_stop()
                    raise
                except KeyboardInterrupt:
                    app.warn(self._describe_stop())
                    self._record_stop()
                    raise
                del self._pending[0]
        for node in self._wanted:
            self._record(node, None)
        app.note(f"Rebooted {count_of(len(self._wanted), 'node')}.")
        app.note("Tasks that moved stay where they are; swarmlet rebalance spreads them again.")

    def _describe_stop(self) -> str:
        names = ", ".join(node.hostname for node in self._pending[1:])
        parts = (f"Stopped at {self._pending[0].hostname}.", self._state)
        return " ".join(filter(None, (*parts, names and f"Not rebooted: {names}.", CONTINUE)))

    def _check_cluster(self, within: float = 0) -> list[ClusterNode]:
        """Return the pending nodes in reboot order. Raises if the next reboot may not begin."""
        wanted = {node.id for node in self._wanted}
        pending = {node.id for node in self._pending}
        nodes = wait_until_up(
            self._app, self._get, lambda node: node.id in wanted and not _is_in_turn(node), within
        )
        for node in nodes:
            if _is_in_turn(node) and node.id not in pending | self._skipped:
                raise CliError(
                    f"the reboot of {node.hostname} has not ended",
                    advice=f"wait for the command that does it, or run swarmlet node reboot "
                    f"{node.hostname}; to go on without it: --skip {node.hostname}",
                )
        order = plan.upgrade_order([node for node in nodes if node.id in pending])
        if not any(map(_is_in_turn, order)):  # else that node may be the one that is down
            for node in order:
                plan.check_quorum_without(node, nodes)
        order += (node for node in self._pending if node.id not in {n.id for n in nodes})
        return sorted(order, key=lambda node: not _is_in_turn(node))

    def _check_machine(self, node: ClusterNode, machine: Machine) -> None:
        """Refuse to reboot the user's computer, or a machine that does not run as ``node``."""
        with suppress(OSError):  # not Linux
            if machine.system.boot_id == _BOOT_ID.read_text().strip():
                raise _runs_here(node)
        if not _is_in_turn(node):
            self._require_active(node, machine)

    def _require_active(self, node: ClusterNode, machine: Machine) -> None:
        """Raise CliError unless the machine is active as this node. Unlocks it if needed."""
        swarmlet = shlex.join(["swarmlet", "-H", f"unix://{machine.address.path}"])
        info = f"{swarmlet} info --format '={{{{.Swarm.LocalNodeState}}}}={{{{.Swarm.NodeID}}}}'"
        status, output = machine.session.run_bash(info, 120.0, "")
        if status:
            raise CliError(
                f"swarmletd does not answer on {machine.name}",
                advice="read its log there: journalctl -u swarmletd",
            )
        if self._unlock_key and {"=locked=", f"=locked={node.id}"} & set(output.split()):
            machine.run("swarmlet unlock", f"{swarmlet} unlock", text=self._unlock_key)
            output = machine.run("swarmlet info", info)
        if f"=active={node.id}" not in output.split():
            raise CliError(
                f"{machine.name} does not take part as the node {node.id}",
                why=f"its state and ID are {last_line(output).replace('=', ' ').strip()}",
                advice="run sudo swarmlet doctor there; if it is another machine, name the "
                "node's login: --login USER@HOST",
            )

    def _take_turn(self, node: ClusterNode, machine: Machine) -> None:
        turn = node.reboot if node.reboot and _is_in_turn(node) else Reboot()
        drained = f"It stays drained; to use it as it is: swarmlet node activate {node.hostname}."
        is_drained = get_node(self._app, node.id).spec.availability == "drain"
        self._state = drained if turn.availability and is_drained else ""
        self._wait_until_well(node, machine)
        if turn.boot_id in {"", machine.system.boot_id}:
            turn = self._wait_for_budgets(node, machine, turn)
            self._state = drained
            warn_of_journals_on_node(self._app, node.id)
            machine.report("draining", done=False)
            self._record(node, turn, "drain")
            wait_until_drained(self._app, plan.unique_name(node, self._nodes), self._limit)
            self._wait_for(node, machine, lambda outlook: _waiting_for(outlook.moving))
            self._warn_of_visitors(node)
            if self._command:
                machine.report(f"running {self._command}", done=False)
                machine.run("the command", _RUN.format(shlex.quote(self._command)), _RUN_WITHIN)
            # The command may have restarted the daemon, or removed the Python that it needs.
            self._wait_until_well(node, machine)
            turn = replace(turn, boot_id=machine.system.boot_id)
            self._reboot(node, machine, turn)
            self._wait_until_well(node, machine, turn.boot_id)
        # A paused node takes no task, not even one that waits for it.
        if turn.availability == "active" or self._outlook(node).lacking:
            self._record(node, turn, "active")
            self._state = "It has rebooted, and is active."
        self._wait_for(node, machine, lambda outlook: _waiting_for(outlook.lacking))
        self._record(node, Reboot(done_at=_now()), turn.availability)
        if turn.availability != "drain":
            # Else the next node's drain could leave a load balancer without a healthy node.
            self._state = "It has rebooted."
            wait_for_load_balancers(self._app, node.hostname, node.id)
        machine.report("rebooted; all serves again")

    def _warn_of_visitors(self, node: ClusterNode) -> None:
        """Name the sites that still need a drained node. The plan could only guess at some."""
        sites = next(polling.poll(self._app, lambda: visitors(self._app, node.id)))
        for text in sites.interrupted:
            self._app.warn(one_line(f"the reboot of {node.hostname} interrupts {text}"))

    def _wait_for_budgets(self, node: ClusterNode, machine: Machine, turn: Reboot) -> Reboot:
        """Wait until budgets and one-offs allow the drain; return the progress to store with it."""
        self._record(node, turn)  # from now on, a person can override
        try:
            outlook = self._wait_for(node, machine, lambda outlook: "; ".join(outlook.waiting))
        except (SwarmletError, KeyboardInterrupt):
            if not turn.availability:
                with suppress(SwarmletError):
                    self._record(node, None)
            raise
        availability = get_node(self._app, node.id).spec.availability
        if availability == "drain":  # by an earlier run, or by a person: then no task returns
            return turn if turn.availability else Reboot(availability=availability)
        held = outlook.held | {
            service: sorted({*slots, *outlook.held.get(service, ())})
            for service, slots in turn.held.items()
        }
        return Reboot(availability=availability, held=held, serving=outlook.serving)

    def _reboot(self, node: ClusterNode, machine: Machine, turn: Reboot) -> None:
        self._read_unlock_key()
        if get_node(self._app, node.id).spec.availability != "drain":
            self._state = ""
            raise CliError(
                f"somebody has ended the drain of {node.hostname}",
                advice="make sure that it may reboot",
            )
        self._record(node, turn)
        nodes = parse_nodes(self._get("/nodes"))
        plan.check_quorum_without(node, nodes)
        others = [n for n in nodes if n.manager_address and n.is_up and n.id != node.id]
        if others and any(n.is_leader and n.id == node.id for n in nodes):
            ask(self._app.client, LEAD, id=others[0].id)
        machine.report("rebooting", done=False)
        self._app.close()  # its connection may lead through this machine
        with suppress(LoginFailed):  # the machine may go down before it answers
            machine.run("reboot", _REBOOT)
        machine.close(wait=False)

    def _wait_until_well(self, node: ClusterNode, machine: Machine, old_boot: str = "") -> None:
        """Wait until a machine's boot ID differs from ``old_boot``, and its node is up."""

        def check() -> None:
            machine.connect()
            if machine.system.boot_id == old_boot:
                raise DidNotConverge(
                    f"{machine.name} has not rebooted", advice="read its log there: journalctl -e"
                )
            self._require_active(node, machine)
            require_up(self._get, node)

        self._retry(machine, check, _QUIET_FOR)

    def _wait_for(
        self, node: ClusterNode, machine: Machine, obstacle: Callable[[Outlook], str]
    ) -> Outlook:
        """Poll the predicted effects of a reboot until ``obstacle`` finds none; return them."""

        def check() -> Outlook:
            outlook = self._outlook(node)
            if message := obstacle(outlook):
                raise DidNotConverge(
                    message,
                    why=f"the timeout of {self._limit:g} s has passed",
                    advice="swarmlet service why SERVICE shows the cause",
                )
            return outlook

        return self._retry(machine, check)

    def _retry(self, machine: Machine, step: Callable[[], T], quiet_for: float = 0) -> T:
        """Repeat a step until it succeeds, and print its errors; raises the last at the limit."""
        start = self._app.monotonic()
        shown = ""
        while True:
            try:
                return step()
            except SwarmletError as error:
                waited = self._app.monotonic() - start
                if waited > self._limit:
                    raise
                if waited >= quiet_for and error.message != shown:
                    shown = error.message
                    machine.report(shown, done=False)
            self._app.sleep(PAUSE)

    def _get(self, path: str) -> Json:
        """GET a path, retrying during an election or a daemon's restart."""
        return next(polling.poll(self._app, lambda: self._app.client.get(path)))

    def _read_unlock_key(self) -> str:
        if any(node.manager_address for node in self._pending):
            self._unlock_key = decode(self._get("/swarm/unlockkey"), UnlockKey).unlock_key
        return self._unlock_key

    def _outlook(self, node: ClusterNode) -> Outlook:
        outlook = reboot_outlook(self._app, node.id)
        if outlook is None:
            get_node(self._app, node.id)  # raises if it is the node that is missing
            raise CliError("this manager is too old for that", advice="run swarmlet upgrade first")
        return outlook

    def _record(self, node: ClusterNode, progress: Reboot | None, availability: str = "") -> None:
        """Store or remove a node's progress, in one change with its availability."""
        self._recorded = None
        if progress is not None and not progress.done_at:
            progress = self._recorded = replace(progress, noted_at=_now(), has_stopped=False)

        def edit(spec: Json) -> bool:
            labels = {k: v for k, v in (spec.get("Labels") or {}).items() if k != PROGRESS.name}
            spec["Labels"] = labels | ({PROGRESS.name: progress.encode()} if progress else {})
            spec["Availability"] = availability or spec["Availability"]
            return True

        next(polling.poll(self._app, lambda: edit_node(self._app, node.id, edit)))

    def _record_stop(self) -> None:
        """Mark the reboot as stopped in its node's label, so that the cluster knows at once.

        Errors are ignored, since the manager may be what has failed.
        """
        own = self._recorded
        if own is None:
            return

        def edit(spec: Json) -> bool:
            if PROGRESS.read(spec.get("Labels") or {}) != own:
                return False  # another command has taken over
            spec["Labels"][PROGRESS.name] = replace(own, has_stopped=True).encode()
            return True

        with suppress(SwarmletError):
            edit_node(self._app, self._pending[0].id, edit)


def _waiting_for(services: Sequence[str]) -> str:
    return f"waiting for {', '.join(services)}" if services else ""


def _runs_here(node: ClusterNode) -> CliError:
    return CliError(
        f"this command runs on the machine of {node.hostname}, and would end with it",
        advice=f"run it on another computer, or leave that node out: --skip {node.hostname}",
    )


def _is_in_turn(node: ClusterNode) -> bool:
    return node.reboot is not None and not node.reboot.done_at


def _is_done(node: ClusterNode) -> bool:
    return node.reboot is not None and abs(_now() - node.reboot.done_at) < _DONE_FOR


def _now() -> int:
    return int(utc_now().timestamp())
