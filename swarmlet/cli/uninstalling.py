"""``uninstall``: the way out. A machine is as it was before, but for the program itself.

What a member has in the kernel and at its engine goes when it leaves its cluster, which its daemon
does. What remains then is the unit, a link and empty directories.
"""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.cluster import FORMING
from swarmlet.cli.installing import InstallPaths, local_install_paths, require_local_host, systemctl
from swarmlet.cli.options import YES
from swarmlet.cli.problems import CliError, NotConfirmed
from swarmlet.client import Client, DaemonUnreachable, SocketDenied

#: Seconds between two looks whether a daemon answers that was started for its last task.
_POLL_INTERVAL: Final = 0.5

#: Seconds for it to answer: it waits for its engine.
_START: Final = 60.0


@click.command(epilog=example("sudo swarmlet uninstall", "sudo swarmlet uninstall --force --yes"))
@click.option("-f", "--force", is_flag=True, help="Leave the cluster first, if it is in one.")
@YES
@pass_app
def uninstall(app: App, *, force: bool, yes: bool) -> None:
    """Remove swarmlet from this machine: its service, link, state and network settings.

    The Docker Engine, its volumes and images, and containers outside the cluster stay.
    """
    if os.geteuid() != 0:
        raise NotConfirmed("only root can remove swarmlet", advice="sudo swarmlet uninstall")
    paths = local_install_paths()
    require_local_host(app, "uninstall", paths.socket)
    Uninstaller(app, paths, systemctl).run(force=force, assume_yes=yes)


class Uninstaller:
    """Takes it away step by step; after an interruption, the next one goes on."""

    def __init__(self, app: App, paths: InstallPaths, manage: Callable[..., None]) -> None:
        self._app = app
        self._paths = paths
        self._manage = manage

    def run(self, *, force: bool, assume_yes: bool) -> None:
        """See :func:`uninstall`."""
        paths = self._paths
        installed = [str(path) for path in paths.existing()]
        if not installed:
            self._app.note("There is nothing to remove on this machine.")
            return
        member = self._is_member()
        if member and not force:
            raise NotConfirmed(
                "this node is in a cluster",
                why="its tasks would continue unattended, and the other nodes would wait for it",
                advice="run sudo swarmlet leave first, or add --force",
            )
        self._print_plan(installed, member=member)
        self._app.confirm("This cannot be undone.", assume_yes=assume_yes)
        if member:
            self._leave()
        self._stop()
        self._remove()
        self._app.note("swarmlet was removed from this machine.")
        if member:
            self._app.note("The managers still list the node: run swarmlet node rm on one of them.")

    def _daemon(self) -> Client:
        """A new one each time: a client remembers what the daemon said."""
        return Client(self._paths.socket, timeout=FORMING)

    def _is_member(self) -> bool:
        try:
            return bool(self._daemon().node_id())
        except SocketDenied:
            raise
        except DaemonUnreachable:
            return self._paths.member.exists()

    def _print_plan(self, installed: list[str], *, member: bool) -> None:
        note = self._app.note
        note("This removes from this machine:\n")
        if member:
            note("    its place in the cluster: tasks, their containers and networks, certificates")
            note("    (on the last manager, the whole cluster: run swarmlet system backup before)")
        for path in installed:
            note(f"    {path}")
        note("\nThe engine, volumes, images, other containers and /etc/swarmlet stay.")
        note(f"The program stays in {sys.prefix}.\n")

    def _leave(self) -> None:
        """Only a daemon can: it knows what it did to the kernel and the engine."""
        if not self._answers() and self._paths.unit.exists():
            self._manage("start", self._paths.unit.name)
            limit = self._app.monotonic() + _START
            while not self._answers() and self._app.monotonic() < limit:
                self._app.sleep(_POLL_INTERVAL)
        if not self._answers():
            raise CliError(
                "the daemon does not run, but this node needs it to leave its cluster",
                advice="start it (sudo swarmlet daemon) and repeat the command; if it does not "
                f"start, remove {self._paths.state}, repeat the command, and reboot",
            )
        self._daemon().post("/swarm/leave", query={"force": "1"})

    def _answers(self) -> bool:
        try:
            self._daemon().node_id()
        except DaemonUnreachable:
            return False
        return True

    def _stop(self) -> None:
        unit = self._paths.unit
        if unit.exists():
            self._manage("disable", "--now", unit.name)
            unit.unlink()
            self._manage("daemon-reload")
        if self._answers():
            raise CliError(
                "a daemon still runs that systemd did not start",
                advice="stop it, then repeat the command",
            )

    def _remove(self) -> None:
        paths = self._paths
        paths.socket.unlink(missing_ok=True)
        for page in paths.man_pages():
            page.unlink()
        for path in paths.existing():
            if path.is_dir():
                _remove_empty(path)
            else:
                path.unlink()
        _remove_empty(paths.socket.parent)


def _remove_empty(directory: Path) -> None:
    """Remove a directory that its daemon has emptied. Anything else in it is somebody's."""
    if not directory.is_dir():
        return
    remaining = sorted(path.name for path in directory.iterdir())
    if remaining:
        raise CliError(
            f"{directory} is not empty: {', '.join(remaining[:5])}",
            why="a node empties this folder when it leaves, so these files are not swarmlet's",
            advice="check the files, and remove the folder by hand",
        )
    directory.rmdir()
