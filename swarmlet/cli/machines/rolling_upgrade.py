"""``upgrade``: check all nodes, make a backup, restart one daemon after the other."""

import os
import secrets
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from swarmlet import __version__
from swarmlet.cli import contexts
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import current_context
from swarmlet.cli.common.known_settings import removed_headers_note
from swarmlet.cli.common.options import FILE, NODE
from swarmlet.cli.common.output import count_of, write_private_file
from swarmlet.cli.common.volume_default import risk_note
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.cli.machines import bundle, saved_context
from swarmlet.cli.machines.core import plan
from swarmlet.cli.machines.core.plan import ClusterNode
from swarmlet.cli.machines.discovery import NodeFinder
from swarmlet.cli.machines.machine import Machine, closing_all, parse_nodes, run_on_each
from swarmlet.cli.machines.ssh import LoginFailed, login_name, parse_destination
from swarmlet.cli.machines.traffic import TrafficCheck
from swarmlet.cli.machines.upgrade_record import note_nodes_left
from swarmlet.cli.node.show import get_node
from swarmlet.cli.system.backup import read_passphrase, save_backup
from swarmlet.client.api import quote_segment
from swarmlet.client.dial import DaemonUnreachable, SshAddress
from swarmlet.client.system import get_swarm, get_unlock_key
from swarmlet.client.typed import decode
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.system import UnlockKey
from swarmlet.model.api.nodes import LEAD
from swarmlet.model.json_types import Json
from swarmlet.runtime.clock import utc_now

#: Seconds for a node to be well after its restart.
_WELL_WITHIN: Final = 90.0

#: Seconds for a node that an interrupted run has just restarted to be up again.
_UP_WITHIN: Final = 15.0

#: Seconds between two checks. A node must pass two in a row, with the same daemon process.
PAUSE: Final = 1.5

_UNCHANGED: Final = "No node was upgraded."
CONTINUE: Final = "Repeat the command to continue."


@click.command(
    epilog=example(
        "swarmlet upgrade",
        "swarmlet upgrade --passphrase-file ~/passphrase --skip wrk-3 admin@192.0.2.7",
    )
)
@click.option(
    "--skip", multiple=True, type=NODE, metavar="NODE", help="Leave this node out; repeatable."
)
@click.option(
    "--passphrase-file",
    type=FILE,
    metavar="FILE",
    help="Seal the backup with the first line of FILE (default: a passphrase that swarmlet keeps).",
)
@click.option(
    "--allow-older", is_flag=True, help="Also replace newer builds of the same version number."
)
@click.argument("machine", nargs=-1)
@pass_app
def upgrade(
    app: App,
    machine: tuple[str, ...],
    skip: tuple[str, ...],
    passphrase_file: str | None,
    *,
    allow_older: bool,
) -> None:
    """Upgrade all nodes to this client's version over ssh, one at a time, after a backup.

    No container is touched. The command stops at the first node that is not well afterwards;
    repeat it to continue. It also repairs nodes: missing packages or files, and a replaced Python.

    Nodes are reached as setup and node add reached them, or else by their host names and addresses.
    Name a MACHINE (USER@HOST) only for a node that is not found in these ways.

    For newer images of your applications, use stack deploy or compose pull.
    """
    passphrase = read_passphrase(passphrase_file, confirm=False) if passphrase_file else ""
    was_repaired = _repair_silent_nodes(app, machine, skip, allow_older=allow_older)
    skipped = {get_node(app, name).id for name in skip}
    within = _WELL_WITHIN if was_repaired else _UP_WITHIN
    nodes = wait_until_up(app, app.client.get, lambda node: node.id not in skipped, within)
    wanted = [node for node in nodes if node.id not in skipped]
    # Now, because the first upgraded node removes the headers, even if the upgrade stops there.
    for line in removed_headers_note(app):
        app.warn(line)
    finder = NodeFinder(app, nodes)
    with closing_all(finder.opened):
        try:
            machines = finder.find(wanted, machine)
            _check_before_copying(app, machines, nodes, allow_older=allow_older)
            _check(app, machines, allow_older=allow_older)
            pending = [n for n in plan.upgrade_order(wanted) if not machines[n.id].node.is_current]
            for node in pending:
                plan.check_quorum_without(node, nodes)
            if context := current_context.selected_context(app):
                saved_context.remember(context, list(machines.values()))
            run_on_each(app, list(machines.values()), Machine.complete)
            if pending:
                last = plan.upgrade_order(wanted)[-1]
                _back_up(app, passphrase, passphrase_file, last, machines[last.id].url)
        except SwarmletError as error:
            error.outcome = _UNCHANGED
            raise
        except KeyboardInterrupt:
            app.warn(f"{_UNCHANGED} {CONTINUE}")
            raise
        RollingUpgrade(app, machines).run(pending)
        if pending:
            _warn_of_lost_traffic(app, list(machines.values()))
    others = f" Skipped: {', '.join(skip)}." if skip else ""
    is_changed = pending or was_repaired or any(m.was_repaired for m in machines.values())
    already = "" if is_changed else " Nothing was changed."
    verb = "runs" if len(wanted) == 1 else "run"
    app.note(f"{count_of(len(wanted), 'node')} {verb} swarmlet {__version__}.{others}{already}")
    for line in risk_note(app):
        app.note(line)


def _warn_of_lost_traffic(app: App, machines: Sequence[Machine]) -> None:
    """Check the traffic. A fault only warns: the upgrade is complete, and may not be its cause."""
    try:
        TrafficCheck(app, machines, parse_nodes(app.client.get("/nodes"))).run()
    except SwarmletError as error:
        app.warn("; ".join(filter(None, (error.message, error.why, error.advice))))


def _repair_silent_nodes(
    app: App, destinations: Sequence[str], skip: Sequence[str], *, allow_older: bool
) -> bool:
    """Repair or unlock the daemons that do not answer; returns whether any was changed."""
    context = current_context.selected_context(app)
    logins = context.machines if context else {}
    try:
        skipped = {get_node(app, name).id for name in skip}
        down = {node.id for node in parse_nodes(app.client.get("/nodes")) if not node.is_up}
        if down <= skipped:
            return False
        urls = [url for node_id, url in logins.items() if node_id in down - skipped]
    except DaemonUnreachable:
        down = set()
        urls = [*logins.values(), *(str(a) for a in app.addresses if isinstance(a, SshAddress))]
    addresses = {login_name(a): a for a in map(parse_destination, (*urls, *destinations))}
    machines = [Machine(app, address) for address in addresses.values()]

    def repair(machine: Machine) -> None:
        with suppress(LoginFailed):  # the machine is off, which the next steps report
            machine.connect()
            if machine.system.hostname not in skip:
                machine.upload()
                machine.repair(allow_older=allow_older)

    with closing_all(machines):
        run_on_each(app, machines, repair)
        for machine in machines:
            if machine.node.is_locked and machine.node.node_id in down:
                key = get_unlock_key(app.client)
                machine.call_api("POST", "/swarm/unlock", {"UnlockKey": key})
                machine.was_repaired = True
                machine.report("unlocked")
    return any(machine.was_repaired for machine in machines)


def wait_until_up(
    app: App, read: Callable[[str], Json], is_needed: Callable[[ClusterNode], bool], within: float
) -> list[ClusterNode]:
    """Return the cluster's nodes. Raises CliError if a needed node stays down."""
    deadline = app.monotonic() + within
    while True:
        nodes = parse_nodes(read("/nodes"))
        down = [node.hostname for node in nodes if not node.is_up and is_needed(node)]
        if not down:
            return nodes
        if app.monotonic() >= deadline:
            raise CliError(
                f"these nodes are down or unreachable: {', '.join(down)}",
                advice=f"start them, or leave them out: --skip {' --skip '.join(down)}",
            )
        app.sleep(PAUSE)


def require_up(read: Callable[[str], Json], node: ClusterNode) -> None:
    if not any(n.id == node.id and n.is_up for n in parse_nodes(read("/nodes"))):
        raise DidNotConverge(
            f"the managers do not list {node.hostname} as ready",
            advice="run sudo swarmlet doctor there",
        )


def _check_before_copying(
    app: App, machines: Mapping[str, Machine], nodes: Sequence[ClusterNode], *, allow_older: bool
) -> None:
    """Before swarmlet is copied, refuse an evident downgrade or a loss of the quorum.

    Both are checked again after the copy, which also knows the nodes that were installed by hand.
    """

    def check(machine: Machine) -> None:
        machine.refuse_evident_downgrade(allow_older=allow_older)

    run_on_each(app, list(machines.values()), check)
    own = bundle.read_build().digest
    for node in plan.upgrade_order([node for node in nodes if node.id in machines]):
        digest = machines[node.id].system.build.digest
        if digest and digest != own:
            plan.check_quorum_without(node, nodes)


def _check(app: App, machines: Mapping[str, Machine], *, allow_older: bool = False) -> None:
    """Copy the new version to all nodes; refuse a downgrade, and nodes that are not well."""
    ids = {machine: node_id for node_id, machine in machines.items()}

    def check(machine: Machine) -> None:
        machine.upload()
        machine.refuse_downgrade(allow_older=allow_older)
        machine.repair(allow_older=allow_older)
        facts = machine.node
        failed = {problem.check for problem in facts.problems}
        machine.refuse(plan.upgrade_problems(facts, failed), "is not well")
        if facts.node_id != ids[machine]:
            raise CliError(
                f"{machine.name} is not the node {ids[machine]}, though it has its host name",
                advice="name the node's login: swarmlet upgrade USER@HOST",
            )
        machine.report(f"checked; it runs swarmlet {facts.version}")
        for problem in facts.problems:
            app.warn(f"{machine.name} has a problem already: {problem.detail}; {problem.fix}")

    run_on_each(app, list(ids), check)
    _refuse_new_problems(list(ids))


def _refuse_new_problems(machines: Sequence[Machine]) -> None:
    """Refuse to continue an upgrade if only upgraded nodes fail a check."""
    pending = [machine for machine in machines if not machine.node.is_current]
    earlier = {problem.check for machine in pending for problem in machine.node.problems}
    for machine in machines if pending else ():
        try:
            machine.refuse(plan.upgrade_problems(machine.node, earlier), "is not well")
        except CliError as error:
            error.advice += f". To continue without it: --skip {machine.system.hostname}"
            raise


def _back_up(app: App, passphrase: str, file: str | None, node: ClusterNode, url: str) -> None:
    """Save the cluster's state on this computer, and print how to restore it on a node's machine.

    Without a passphrase, the stored one is used.
    """
    base = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    folder = Path(base).expanduser() / "swarmlet/backups"
    stored = contexts.config_folder(os.environ) / "backup-passphrase"
    try:
        for parent in (folder, stored.parent):
            parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as exc:
        raise CliError(f"cannot create {exc.filename}", why=exc.strerror or "") from exc
    if not passphrase and not stored.exists():
        write_private_file(stored, f"{secrets.token_urlsafe(24)}\n".encode())
    cluster = quote_segment(get_swarm(app.client).id)[:12]
    path = folder / f"{cluster}-{utc_now():%Y%m%d-%H%M%S}.swarm"
    save_backup(app, path, lambda: passphrase or read_passphrase(str(stored), confirm=False))
    app.note(f" ✓ saved the cluster's state in {path}")
    if not passphrase:
        app.note(f"   its passphrase is in {stored}")
    restore = ["swarmlet", "-H", url, "system", "restore"]
    if address := node.manager_address:  # the defaults may be a public address and a Swarm's port
        port = address.rpartition(":")[2]
        restore += ["--advertise-addr", address, "--listen-addr", f"0.0.0.0:{port}"]
    restore += ["--passphrase-file", str(Path(file or stored).absolute()), str(path)]
    # Not ``leave --force``, which deletes the stored images. This backup has none.
    step = f"set the state of {node.hostname} aside as in docs/installing.md#downgrades"
    app.note(f"   to go back to it, {step}, then run: {shlex.join(restore)}")


def _describe_stop(remaining: Sequence[ClusterNode]) -> str:
    stop = f"The upgrade stopped at {remaining[0].hostname}."
    names = ", ".join(node.hostname for node in remaining[1:])
    return f"{stop} Not upgraded: {names}." if names else stop


class RollingUpgrade:
    """Restarts daemons with the new version, and stops at the first node that is not well."""

    def __init__(self, app: App, machines: Mapping[str, Machine]) -> None:
        self._app = app
        self._machines = machines

    def run(self, pending: Sequence[ClusterNode]) -> None:
        """Upgrade nodes in this order, but the leader of the moment last."""
        remaining = list(pending)
        while remaining:
            try:
                nodes = self._wait_for_all_nodes()
                ids = {node.id for node in remaining}
                remaining = plan.upgrade_order([n for n in nodes if n.id in ids]) or remaining
                is_last = sum(bool(node.manager_address) for node in remaining) == 1
                note_nodes_left(self._call, [node.hostname for node in remaining])
                self._upgrade(remaining[0], nodes, has_one_manager_left=is_last)
            except SwarmletError as error:
                error.outcome = f"{_describe_stop(remaining)} {error.outcome}".rstrip()
                note_nodes_left(self._call, [node.hostname for node in remaining], has_stopped=True)
                raise
            except KeyboardInterrupt:
                self._app.warn(f"{_describe_stop(remaining)} {CONTINUE}")
                raise
            del remaining[0]
        self._wait_for_all_nodes()
        note_nodes_left(self._call, ())

    def _wait_for_all_nodes(self) -> list[ClusterNode]:
        """Return the cluster's nodes once all are up: an upgraded node may fail some time later."""
        return wait_until_up(self._app, self._get, lambda n: n.id in self._machines, _WELL_WITHIN)

    def _get(self, path: str) -> Json:
        return self._call("GET", path, None)

    def _call(self, method: str, path: str, body: Json) -> Json:
        """Send an API request, through the ssh session to a manager if there is one.

        The context's connection is avoided, since its manager is restarted too.
        """
        managers = [machine for machine in self._machines.values() if machine.node.is_manager]
        if managers:
            return managers[0].call_api(method, path, body)
        return self._app.client.call(method, path, body=body)

    def _upgrade(
        self, node: ClusterNode, nodes: Sequence[ClusterNode], *, has_one_manager_left: bool
    ) -> None:
        machine = self._machines[node.id]
        before = machine.check()
        earlier = {problem.check for problem in before.problems}
        machine.refuse(plan.upgrade_problems(before, earlier), "is not well")
        plan.check_quorum_without(node, parse_nodes(self._get("/nodes")))
        unlock_key = ""
        if node.manager_address:
            unlock_key = decode(self._get("/swarm/unlockkey"), UnlockKey).unlock_key
        others = [n for n in nodes if n.manager_address and n.is_up and n.id != node.id]
        if node.is_leader and others:
            machine.call_api(LEAD.method, LEAD.target(id=others[0].id))
        machine.report("restarting its daemon", done=False)
        try:
            machine.request("activate", unlock_key=unlock_key)
            self._wait_until_well(node, earlier)
        except SwarmletError as error:
            if before.program and before.has_systemd:
                error.outcome = (
                    f"To take it back, run there: sudo {before.program} install; sudo systemctl "
                    "restart swarmletd"
                )
                if node.manager_address and has_one_manager_left:
                    error.outcome += (
                        " (but not if the leader has logged format-raised: then only the backup "
                        "leads back)"
                    )
            raise
        with suppress(CliError):  # old folders only take space
            machine.request("prune", previous=before.program)
        previous = "another build" if before.version == __version__ else before.version
        machine.report(f"upgraded from {previous} to {__version__}")
        for problem in machine.node.setting_problems:
            self._app.warn(f"{machine.name}: {problem.detail}; {problem.fix}")

    def _wait_until_well(self, node: ClusterNode, earlier: set[str]) -> None:
        machine = self._machines[node.id]
        deadline = self._app.monotonic() + _WELL_WITHIN
        passed_with: int | None = None
        while True:
            try:
                self._check_well(node, earlier)
            except LoginFailed:
                raise
            except SwarmletError:
                if self._app.monotonic() > deadline:
                    raise
                passed_with = None
            else:
                if passed_with == machine.node.pid:
                    return
                if passed_with is not None and self._app.monotonic() > deadline:
                    raise DidNotConverge(
                        f"the daemon of {machine.name} keeps restarting",
                        advice="read its log there: journalctl -u swarmletd",
                    )
                passed_with = machine.node.pid
            self._app.sleep(PAUSE)

    def _check_well(self, node: ClusterNode, earlier: set[str]) -> None:
        """Raise an error unless a node runs the new version, passes its checks and is up."""
        machine = self._machines[node.id]
        facts = machine.check()
        machine.refuse(plan.upgrade_problems(facts, earlier), "is not well")
        if not facts.is_current:
            raise DidNotConverge(
                f"{machine.name} does not run the new version",
                advice="check what starts its daemon: systemctl cat swarmletd",
            )
        require_up(self._get, node)
