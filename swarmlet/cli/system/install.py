"""``install`` and ``uninstall``: set up swarmlet as a systemd service, and remove it again."""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from importlib import resources
from pathlib import Path
from typing import Final, NamedTuple

import click

from swarmlet import __version__, config
from swarmlet.cli import contexts, shells
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import YES
from swarmlet.cli.errors import CliError, NotConfirmed
from swarmlet.cli.system import man
from swarmlet.client.api import FORMING, Client, DaemonUnreachable
from swarmlet.client.error_record import ASKS_FOR_RECORD, recording_errors
from swarmlet.client.system import get_info
from swarmlet.errors import About, SwarmletError
from swarmlet.host.repair import SYSCTL_FILE, detect_engine, engine_unit, uses_podman
from swarmlet.runtime import durable, systemd

#: The file name that swarmlet's own symlinks point to. Other links are never touched.
_PROGRAM: Final = "swarmlet"

#: The second is for systems such as Red Hat's, where sudo's PATH lacks the first.
LINKS: Final = (Path("/usr/local/bin", _PROGRAM), Path("/usr/bin", _PROGRAM))

#: The files of a daemon without systemd, and of ``node reboot``.
_LEFT_BY_SSH: Final = (
    "/var/log/swarmletd.log",
    "/var/log/swarmlet-reboot.log",
    "/run/swarmlet-reboot.lock",
)

#: Where packages, systemd and the daemon keep their files.
_SYSTEM_FOLDERS: Final = ("/etc", "/usr", "/usr/local", "/var/lib")

#: Podman's containers are units in a slice that systemd would stop first at a shutdown: before the
#: daemon has taken them out of the load balancers, or has recorded that they are to run again.
_PODMAN_ORDER: Final = f"""\
# Written by `swarmlet install`. At a shutdown, swarmletd stops its tasks first.
[Unit]
Before={systemd.FILE.name}
"""

#: With the default dependencies, a shutdown would stop this slice, and so all tasks, at once.
_TASK_SLICE: Final = """\
# Written by `swarmlet install`. swarmletd limits the memory and the processes of this slice.
[Unit]
Description=Containers of swarmlet's tasks
DefaultDependencies=no
"""

#: Ubuntu's nightly upgrades restart each service whose libraries have changed, on all machines
#: within one hour. With autolock, the cluster would have no manager in the morning.
_RESTART_EXCEPTION: Final = f"""\
# Written by `swarmlet install`. A restart would lock a manager that has autolock.
$nrconf{{override_rc}}{{qr(^{systemd.FILE.stem}\\.service$)}} = 0;
"""


class InstallPaths(NamedTuple):
    """The paths of the files that ``install`` and the daemon create on a machine.

    One of the ``links`` points to the program. ``manual`` is the main man page, in the folder of
    the others. ``settings`` is the sysctl file of ``doctor --fix``. ``config`` is the daemon's
    configuration file, which ``uninstall`` keeps. ``remote`` is what commands leave over ssh.
    ``restart_exception`` keeps needrestart from restarting the daemon.
    """

    unit: Path
    links: tuple[Path, ...]
    manual: Path
    completions: Mapping[str, Path]
    settings: Path
    restart_exception: Path
    config: Path
    state: Path
    socket: Path
    remote: tuple[Path, ...] = ()

    @property
    def member(self) -> Path:
        """The file that exists while the node is in a cluster."""
        return self.state / "node.json"

    @property
    def task_slice(self) -> Path:
        return self.unit.with_name(systemd.TASK_SLICE.name)

    @property
    def podman_order(self) -> Path:
        """The path of the systemd drop-in that applies to all Podman containers."""
        return self.unit.parent / "libpod-.scope.d" / "swarmlet.conf"

    def existing(self) -> Iterator[Path]:
        """Yield the installed paths that exist, except ``config``."""
        links = (link for link in self.links if is_swarmlet_link(link))
        files = (
            self.unit,
            self.task_slice,
            self.podman_order,
            self.manual,
            *self.completions.values(),
            self.settings,
            self.restart_exception,
        )
        yield from links
        yield from (
            path for path in (*files, self.state, self.socket, *self.remote) if path.exists()
        )

    def man_pages(self) -> Iterator[Path]:
        yield from self.manual.parent.glob(f"{self.manual.stem}.1")
        yield from self.manual.parent.glob(f"{self.manual.stem}-*.1")


def is_swarmlet_link(link: Path) -> bool:
    """Whether a path is a symlink to a ``swarmlet`` program in any virtual environment."""
    return link.is_symlink() and link.readlink().name == _PROGRAM


def local_install_paths() -> InstallPaths:
    """Return the paths on this machine, according to the daemon's configuration."""
    settings = config.load({}, {}, config.DEFAULT_FILE).config
    shared = Path("/usr/local/share")
    return InstallPaths(
        unit=systemd.FILE,
        links=LINKS,
        manual=shared / "man/man1/swarmlet.1",
        completions={
            "bash": shared / "bash-completion/completions/swarmlet",
            "zsh": shared / "zsh/site-functions/_swarmlet",
            "fish": Path("/etc/fish/completions/swarmlet.fish"),
        },
        settings=SYSCTL_FILE,
        restart_exception=Path("/etc/needrestart/conf.d/swarmlet.conf"),
        config=config.DEFAULT_FILE,
        state=Path(settings.state_dir),
        socket=Path(settings.socket),
        remote=(*map(Path, _LEFT_BY_SSH), systemd.VERSIONS),
    )


#: What the error of ``install`` is about if all is installed, but the daemon does not start.
DAEMON_START: Final = About("daemon-start")


def systemctl(*words: str) -> None:
    """Run ``systemctl``. Raises CliError with its error output.

    While systemd does not run, units are only enabled or disabled for the next boot.
    """
    if not systemd.BOOTED.exists():
        if words[0] in {"start", "daemon-reload"}:
            return
        words = tuple(word for word in words if word != "--now")
    try:
        done = subprocess.run(  # noqa: S603 - words of ours
            ["systemctl", *words],  # noqa: S607 - wherever it is
            capture_output=True,
            text=True,
            check=False,
        )
    except FileNotFoundError:
        return  # a unit without a service manager does nothing
    if done.returncode != 0:
        raise CliError(f"systemctl {' '.join(words)} failed", why=done.stderr.strip())


def sync_installation() -> None:
    """Put this program, the system's packages and its units on disk. Raises OSError.

    pip, systemctl and the scripts of packages leave that to the kernel, which takes half a minute.
    """
    program = (Path(sys.prefix), Path(__file__).parent)  # a checkout may be on another disk
    durable.sync_file_systems([*program, *map(Path, _SYSTEM_FOLDERS)])


def _node_id(paths: InstallPaths) -> str | None:
    """Ask the daemon for its node ID, which is "" outside a cluster; None if it does not answer."""
    try:
        return Client(paths.socket).node_id()
    except DaemonUnreachable:
        return None


def _refuse_other_daemon(paths: InstallPaths) -> None:
    if _node_id(paths) is not None:
        raise CliError(
            "a daemon runs that systemd did not start", advice="stop it, then repeat the command"
        )


def require_local_host(app: App, command: str, socket: Path) -> None:
    """Refuse a command that changes this machine while a host or context selects another daemon."""
    choice = app.context_selection()
    if choice.source and contexts.resolve_addresses(app.connection_flags, os.environ) != (socket,):
        target = "a manager" if choice.source == contexts.CREDENTIAL else choice.context
        raise NotConfirmed(
            f"{command} changes only this machine",
            why=f"{choice.source} sends commands to {choice.host or target}",
            advice=f"run it on that machine; for this machine: swarmlet -H unix://{socket} "
            f"{command}",
        )


@click.command(epilog=example("sudo /opt/swarmlet/bin/swarmlet install"))
@pass_app
def install(app: App) -> None:
    """Set up the service swarmletd, man pages and shell completion on this machine.

    Run it again after an upgrade. It restarts no daemon.
    """
    with recording_errors() if ASKS_FOR_RECORD in os.environ else nullcontext():
        _install(app)


def _install(app: App) -> None:
    program = systemd.program_path()
    if os.geteuid() != 0:
        raise NotConfirmed("only root can install the service", advice=f"sudo {program} install")
    paths = local_install_paths()
    require_local_host(app, "install", paths.socket)
    Installer(app, paths, program, systemctl).run()


class Installer:
    """Installs swarmlet: checks everything, writes the files, starts the daemon. Idempotent."""

    def __init__(
        self, app: App, paths: InstallPaths, program: Path, manage: Callable[..., None]
    ) -> None:
        self._app = app
        self._paths = paths
        self._program = program
        self._manage = manage

    def run(self) -> None:
        """Check the machine, write the unit, links, man pages and completions, and start."""
        links = self._links()
        self._refuse_without_systemd()
        running = self._runs()
        os.umask(0o022)  # everybody may read what is written here
        try:
            sync_installation()  # or a power cut could leave the unit a program of empty files
            for link in links:
                durable.replace_link(link, self._program)
            self._write_unit()
            self._write_restart_exception()
            self._write_help()
            self._manage("enable", self._paths.unit.name)
            sync_installation()
        except OSError as exc:
            raise CliError(
                f"{exc.filename2 or exc.filename or self._paths.unit} cannot be written",
                why=exc.strerror or str(exc),
                advice="correct that, then repeat the command",
            ) from exc
        self._start(running=running)

    def _links(self) -> list[Path]:
        """Return the paths at which to symlink the program: one in PATH, and existing links.

        The list is empty if the program already lies at such a path. Raises CliError if the program
        is missing, or another program is named ``swarmlet``.
        """
        if not self._program.exists():
            raise CliError(
                f"there is no program {self._program}",
                why="the service needs it, and pip makes it when it installs swarmlet",
                advice="install swarmlet with pip into a virtual environment",
            )
        search_path = os.environ.get("PATH", "").split(os.pathsep)
        links = self._paths.links
        link = next((link for link in links if str(link.parent) in search_path), links[0])
        if self._program in links:
            return []
        if os.path.lexists(link) and not is_swarmlet_link(link):
            raise CliError(
                f"{link} is another program",
                advice=f"remove or rename {link}, then repeat the command",
            )
        return [path for path in links if path == link or is_swarmlet_link(path)]

    def _refuse_without_systemd(self) -> None:
        if shutil.which("systemctl") is None:
            raise CliError(
                "this machine has no systemd, which would run the service",
                advice=f"let your service manager run {self._program} daemon",
            )

    def _runs(self) -> bool:
        """Whether the systemd unit is active. Raises CliError if a daemon runs outside it."""
        try:
            self._manage("is-active", "--quiet", self._paths.unit.name)
        except CliError:
            pass
        else:
            return True
        _refuse_other_daemon(self._paths)
        return False

    def _write_unit(self) -> None:
        config = self._paths.config
        if not self._paths.member.exists() and (socket := detect_engine(config)):
            self._app.note(f"Docker is not installed: set engine_socket to {socket} in {config}")
        command = shlex.quote(str(self._program)).replace("%", "%%")
        text = (resources.files("swarmlet.cli") / self._paths.unit.name).read_text()
        text = text.replace("@ENGINE@", engine_unit(config, {}))
        # systemd takes an empty unit, as a power cut would leave it, for a masked one.
        text = text.replace("@SWARMLET@", command)
        durable.replace_file(self._paths.unit, text.encode(), mode=0o644)
        durable.replace_file(self._paths.task_slice, _TASK_SLICE.encode(), mode=0o644)
        if uses_podman(config):
            self._paths.podman_order.parent.mkdir(exist_ok=True)
            durable.replace_file(self._paths.podman_order, _PODMAN_ORDER.encode(), mode=0o644)
        self._manage("daemon-reload")
        self._app.note(f"installed the service {self._paths.unit.stem}, which runs {command}")

    def _write_restart_exception(self) -> None:
        """Write the file that keeps needrestart from restarting the daemon.

        Every machine gets it: needrestart, autolock or a promotion may come later.
        """
        path = self._paths.restart_exception
        path.parent.mkdir(parents=True, exist_ok=True)
        durable.replace_file(path, _RESTART_EXCEPTION.encode(), mode=0o644)

    def _write_help(self) -> None:
        cli = click.get_current_context().find_root().command
        for page in self._paths.man_pages():  # some may be of removed commands
            page.unlink()
        man.write_pages(self._paths.manual.parent)
        installed = [shell for shell in self._paths.completions if shutil.which(shell)]
        for shell in installed:
            script = self._paths.completions[shell]
            script.parent.mkdir(parents=True, exist_ok=True)
            script.write_text(f"{shells.completion_script(cli, shell)}\n")
        self._app.note(f"installed man pages, and completion for {', '.join(installed)}")

    def _start(self, *, running: bool) -> None:
        name, note = self._paths.unit.name, self._app.note
        if not systemd.BOOTED.exists():
            note("swarmletd starts when this machine boots.")
            return
        if running:
            note(f"swarmletd was not restarted. To start version {__version__}, run:\n")
            note("    sudo systemctl restart swarmletd      (no container is touched)")
            return
        with self._app.note_if_slow("starting swarmletd …"):
            try:
                self._manage("start", name)
            except CliError as error:
                error.advice = "journalctl -u swarmletd -n 50 says why"
                error.about = DAEMON_START
                raise
        note("swarmletd runs.")
        if not self._paths.member.exists():
            note("Next: sudo swarmlet init, or sudo swarmlet join")


# --- uninstall ----------------------------------------------------------------------------------
# The daemon removes its kernel and engine objects when the node leaves its cluster. That leaves the
# unit, a link and empty directories to remove, and the program if ``setup`` installed it.

#: Seconds between pings of a daemon that was started only to leave its cluster.
_POLL_INTERVAL: Final = 0.5

#: Timeout in seconds for that daemon to answer; it first waits for its engine.
_START: Final = 60.0


@click.command(epilog=example("sudo swarmlet uninstall", "sudo swarmlet uninstall --force --yes"))
@click.option("-f", "--force", is_flag=True, help="Leave the cluster first, if it is in one.")
@YES
@pass_app
def uninstall(app: App, *, force: bool, yes: bool) -> None:
    """Remove swarmlet from this machine: its service, link, state and network settings.

    If setup installed the swarmlet program, that is removed too. The Docker Engine, its volumes and
    images, and containers outside the cluster stay. From another computer, use node rm --uninstall.
    """
    if os.geteuid() != 0:
        raise NotConfirmed("only root can remove swarmlet", advice="sudo swarmlet uninstall")
    paths = local_install_paths()
    require_local_host(app, "uninstall", paths.socket)
    Uninstaller(app, paths, systemctl).run(force=force, assume_yes=yes)


class Uninstaller:
    """Removes swarmlet from a machine. After an interruption, another run continues."""

    def __init__(self, app: App, paths: InstallPaths, manage: Callable[..., None]) -> None:
        self._app = app
        self._paths = paths
        self._manage = manage

    def run(self, *, force: bool, assume_yes: bool) -> None:
        """Leave the cluster if ``force`` allows it, stop the daemon, and remove the files."""
        paths = self._paths
        installed = [str(path) for path in paths.existing()]
        if not installed:
            self._app.note("There is nothing to remove on this machine.")
            return
        node_id = _node_id(paths)
        member = paths.member.exists() if node_id is None else bool(node_id)
        if member and not force:
            raise NotConfirmed(
                "this node is in a cluster",
                why="its tasks would continue unattended, and the other nodes would wait for it",
                advice="run sudo swarmlet leave first, or add --force",
            )
        self._print_plan(installed, member=member)
        self._app.confirm("This cannot be undone.", assume_yes=assume_yes)
        is_still_listed = False
        if member:
            self._require_daemon()
            is_still_listed = not self._is_last_manager()
            self._leave()
        self._stop()
        self._remove()
        self._app.note("swarmlet was removed from this machine.")
        if is_still_listed:
            self._app.note("The managers still list the node: run swarmlet node rm on one of them.")

    def _print_plan(self, installed: list[str], *, member: bool) -> None:
        note = self._app.note
        note("This removes from this machine:\n")
        if member:
            note("    its place in the cluster: tasks, their containers and networks, certificates")
            note("    (on the last manager, the whole cluster: run swarmlet system backup before)")
        for path in installed:
            note(f"    {path}")
        note("\nThe engine, volumes, images, other containers and /etc/swarmlet stay.")
        if not Path(sys.prefix).is_relative_to(systemd.VERSIONS):
            note(f"The program stays in {sys.prefix}.\n")

    def _require_daemon(self) -> None:
        """Start the daemon unless it runs. Raises CliError if it does not answer."""
        if _node_id(self._paths) is None and self._paths.unit.exists():
            self._manage("start", self._paths.unit.name)
            limit = self._app.monotonic() + _START
            while _node_id(self._paths) is None and self._app.monotonic() < limit:
                self._app.sleep(_POLL_INTERVAL)
        if _node_id(self._paths) is None:
            raise CliError(
                "the daemon does not run, but this node needs it to leave its cluster",
                advice="start it (sudo swarmlet daemon) and repeat the command; if it does not "
                f"start, remove {self._paths.state}, repeat the command, and reboot",
            )

    def _is_last_manager(self) -> bool:
        with suppress(SwarmletError):  # a broken node must be able to leave too
            return get_info(Client(self._paths.socket)).swarm.managers == 1
        return False

    def _leave(self) -> None:
        """Leave the cluster through the daemon, which undoes its kernel and engine changes."""
        Client(self._paths.socket, timeout=FORMING).post("/swarm/leave", query={"force": "1"})

    def _stop(self) -> None:
        unit = self._paths.unit
        if unit.exists():
            self._manage("disable", "--now", unit.name)
            unit.unlink()
            self._manage("daemon-reload")
        _refuse_other_daemon(self._paths)

    def _remove(self) -> None:
        paths = self._paths
        paths.socket.unlink(missing_ok=True)
        (paths.state / config.SOURCES).unlink(missing_ok=True)
        for page in paths.man_pages():
            page.unlink()
        for path in paths.existing():
            if path == paths.state:
                _remove_empty(path)
            elif path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        with suppress(OSError):  # there is none, or other programs have drop-ins there
            paths.podman_order.parent.rmdir()
        with suppress(OSError):  # needrestart is installed, and has its own files there
            paths.restart_exception.parent.rmdir()
            paths.restart_exception.parent.parent.rmdir()
        _remove_empty(paths.socket.parent)


def _remove_empty(directory: Path) -> None:
    """Remove a directory that the daemon has emptied. Raises CliError if other files remain."""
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
