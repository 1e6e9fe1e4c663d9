"""``as-docker``: runs a shell or a script in which Docker's commands act on the cluster."""

import os
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import click

from swarmlet.cli import contexts, docker_stand_ins
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.compose import node_folders
from swarmlet.cli.errors import CliError, UnsupportedCommand
from swarmlet.cli.stacks import data_marks, packing
from swarmlet.cli.stacks.data import compose_command
from swarmlet.cli.stand_in import REFUSALS
from swarmlet.client import script_relay
from swarmlet.client.api import if_route_is_unknown
from swarmlet.model.api.scripts import BEGIN_SCRIPT

#: How many folders below a script its project is looked for. It may run in a huge home folder.
_PROJECT_DEPTH: Final = 2


@click.command(
    context_settings={"allow_interspersed_args": False},
    epilog=example("swarmlet as-docker ./install.sh", "swarmlet as-docker"),
)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@pass_app
def as_docker(app: App, /, command: tuple[str, ...]) -> None:
    """Run a script, or a shell, in which docker and docker-compose mean the cluster.

    In the script or shell, docker compose runs swarmlet compose. The docker commands ps, exec,
    logs, cp, inspect, stop and start find services by Compose's container names, on any node.
    Nothing else on this machine changes.
    """
    too_old = UnsupportedCommand(
        "this manager runs an older release of swarmlet, which lacks Compose's container names",
        advice="upgrade the cluster: swarmlet upgrade",
    )
    with if_route_is_unknown(too_old), app.client.connection_after(BEGIN_SCRIPT.path):
        pass  # a script must not begin, and then find no cluster
    is_shell = not command
    refusals: list[str] = []
    cluster = data_marks.DataMarks(app, ".").cluster
    changed_before = _changed_data_folders(cluster)
    if is_shell:
        app.note(f"In this shell, docker means the cluster at {app.path}. Leave it with exit.")
        command = (os.environ.get("SHELL") or "sh",)
    with tempfile.TemporaryDirectory(prefix="swarmlet-") as name:
        address = Path(name, "docker.sock")
        environment = docker_stand_ins.install(
            Path(name), address, _with_this_cluster(app), cluster
        )
        node_folders.begin_notes(app, Path(name))
        with _listen(address) as listener:
            relay = (listener, app.client, refusals)
            threading.Thread(target=script_relay.serve, args=relay, daemon=True).start()
            status = _run(command, environment)
        refusals += Path(name, REFUSALS).read_text(errors="replace").splitlines()
        not_on_nodes = node_folders.local_changes(app, Path(name))
    # Scripts hide the errors of Docker's client, and then report a successful restore.
    missed = [] if is_shell else [f"a step was refused: {each}" for each in dict.fromkeys(refusals)]
    # A backup that the script has unpacked here has restored nothing.
    changed = _changed_data_folders(cluster) - changed_before
    missed += (advice for advice, _ in sorted(changed))
    missed += not_on_nodes
    for warning in missed:
        app.warn(warning)
    if missed and status == 0 and not is_shell:
        raise CliError(
            "the script has ended with status 0, but some steps have not reached the data",
            advice="do not rely on its backup or restore; use the commands in the warnings",
        )
    click.get_current_context().exit(status)


def _changed_data_folders(cluster: str) -> set[tuple[str, str]]:
    """The data folders whose local files have changed, each as its advice and fingerprint."""
    stored = dict(data_marks.stored_above("."))
    for file, mark in data_marks.stored_below(".", depth=_PROJECT_DEPTH):
        # A backup of a whole project has marks too, and its files are meant to stay here.
        if not mark.is_copied:
            stored[file] = mark
    changed = set()
    for file, mark in stored.items():
        is_watched = mark.cluster == cluster and not mark.has_own_files
        if is_watched and packing.look_at(mark.path).has_files:
            files = data_marks.fingerprint(mark.path)
            if files != mark.files:
                compose = compose_command(mark.stack, str(file.parent.parent))
                advice = (
                    f"services do not get the changes in {mark.path}; to replace their data "
                    f"with its files: {compose} restore {shlex.quote(mark.path)}"
                )
                changed.add((advice, files))
    return changed


def _with_this_cluster(app: App) -> dict[str, str]:
    """Variables that pin the cluster, so that no ``context use`` diverts half of a script."""
    environment = dict(os.environ)
    choice = app.context_selection()
    if choice.source != contexts.CREDENTIAL:
        environment["SWARMLET_HOST"] = choice.host
        environment["SWARMLET_CONTEXT"] = choice.context
    if certs := app.connection_flags.certs:
        environment["SWARMLET_CERT_PATH"] = str(Path(certs).expanduser().absolute())
    return environment


def _listen(address: Path) -> socket.socket:
    try:
        return socket.create_server(str(address), family=socket.AF_UNIX)
    except OSError as exc:
        raise CliError(f"cannot listen at {address}", advice="set TMPDIR to a short path") from exc


def _run(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command to its end. After a signal, it may still need the relay to clean up."""
    if not shutil.which(command[0], path=environment["PATH"]):
        raise CliError(
            f"{command[0]} is no program, or is not executable",
            advice=f"for a script, try swarmlet as-docker bash {command[0]}",
        )
    # By a shell, which also runs a script that does not begin with #!.
    words = ["/bin/sh", "-c", 'exec "$@"', "sh", *command]
    with subprocess.Popen(words, env=environment, close_fds=False) as process:  # noqa: S603

        def on_signal(number: int, _frame: object) -> None:
            if number in {signal.SIGTERM, signal.SIGHUP}:  # the terminal sends the others to both
                process.send_signal(number)

        numbers = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP)
        handlers = {number: signal.signal(number, on_signal) for number in numbers}
        status = process.wait()
    for number, handler in handlers.items():
        signal.signal(number, handler)
    return status if status >= 0 else 128 - status
