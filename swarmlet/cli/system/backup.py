"""``system backup`` and ``system restore``: save the cluster's state in a file, and restore it.

The client encrypts the file: the passphrase never leaves this machine, and the state is never
written to a disk unencrypted.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.cluster.autolock import print_unlock_key
from swarmlet.cli.cluster.membership import ADVERTISE, DATA_PATH, LISTEN, print_new_cluster
from swarmlet.cli.common.options import FILE, FORMAT, YES
from swarmlet.cli.common.output import check_writable, write_private_file
from swarmlet.cli.errors import BadValue, NotConfirmed
from swarmlet.client.api import FORMING
from swarmlet.client.system import get_swarm
from swarmlet.client.typed import ask
from swarmlet.errors import SwarmletError
from swarmlet.model.api.cluster_state import RESTORE_STATE, SAVE_STATE, RestoreRequest
from swarmlet.model.api.volume_operations import MOVE, VolumeMoveRequest
from swarmlet.model.api.volumes import SHOW_VOLUME
from swarmlet.runtime import console
from swarmlet.runtime.clock import utc_now
from swarmlet.runtime.plain_text import file_text, one_line
from swarmlet.security import backups

PASSPHRASE: Final = click.option(
    "--passphrase-file",
    "secret",
    metavar="FILE",
    type=FILE,
    help="Read the passphrase from the first line of FILE instead of asking.",
)


@click.command(
    epilog=example(
        "swarmlet system backup prod.swarm",
        "swarmlet system backup --passphrase-file /root/passphrase /backup/prod.swarm",
    )
)
@PASSPHRASE
@click.argument("file", type=FILE)
@pass_app
def backup(app: App, file: str, secret: str | None) -> None:
    """Save the state of the cluster in FILE: services, secrets, networks, tokens and the CA.

    Anybody who has the file and its passphrase controls the cluster. Data in volumes is not
    included. Without a quorum, the latest changes may be missing.
    """
    path = check_writable(file)
    save_backup(app, path, lambda: read_passphrase(secret, confirm=True))
    app.note(
        f"The cluster was saved in {path}. Keep the passphrase elsewhere: nothing else opens the "
        "file."
    )


class _RestoreOptions(TypedDict):
    advertise_addr: str
    listen_addr: str
    data_path_addr: str
    force: bool
    yes: bool


@click.command(
    epilog=example(
        "swarmlet -H ssh://root@b system restore prod.swarm",
        "sudo swarmlet system restore --advertise-addr 10.0.0.11 prod.swarm",
    )
)
@ADVERTISE
@LISTEN
@DATA_PATH
@PASSPHRASE
@click.option(
    "-f", "--force", is_flag=True, help="Restore even if a manager of the old cluster answers."
)
@YES
@FORMAT
@click.argument("file", type=FILE)
@pass_app
def restore(app: App, /, file: str, secret: str | None, **rest: Unpack[_RestoreOptions]) -> None:
    """Create a cluster from the backup in FILE, with this node as its only manager.

    The new cluster has the services, secrets, tokens and CA of the old one. The services start on
    this node first. If it is a worker that has outlived the old managers, it keeps its images and
    the data in its volumes.

    Other machines must join again. swarmlet setup --restore does all of it for several machines.
    """
    raw = read_file(Path(file))
    header = backups.read_header(raw)
    if rest["force"]:
        app.confirm(
            "--force makes a second cluster: services that still run in the old one run twice.",
            assume_yes=rest["yes"],
        )
    state = open_state(raw, secret)
    body = RestoreRequest(
        state=state,
        listen_addr=rest["listen_addr"] or "0.0.0.0:2377",
        advertise_addr=rest["advertise_addr"],
        data_addr=rest["data_path_addr"],
        force=rest["force"],
    )
    with app.note_if_slow("looking for managers of the old cluster, then creating the new one …"):
        done = ask(app.client_with_timeout(timeout=FORMING), RESTORE_STATE, body)
    app.note(f"The cluster is as it was at {one_line(header.taken)}. Its nodes were:\n")
    for node in done.former:
        labels = " ".join(f"{name}={value}" for name, value in node.labels.items())
        app.note(one_line(f"    {node.hostname}  {node.role}  {labels}".rstrip()))
    app.note(
        "\nFor each other one that still runs: swarmlet -H ssh://USER@HOST leave --force, then "
        "swarmlet node add USER@HOST.\n"
    )
    for volume in done.volumes:
        _keep_volume(app, volume, done.node_id)
    print_new_cluster(app, done.node_id)
    if get_swarm(app.client).has_autolock:
        app.note(f"\n    {print_unlock_key(app)}")


def _keep_volume(app: App, volume: str, node_id: str) -> None:
    """Let a volume's services go on with the data that this machine has from the old cluster."""
    client = app.client_with_timeout(timeout=FORMING)
    try:
        # It may have moved away since the backup. A copy that is left may be older than a backup.
        places = ask(client, SHOW_VOLUME, name=volume).locations
        if not any(place.role == "local" for place in places):
            app.warn(f"volume {volume} is no longer on this machine; see swarmlet status")
            return
        ask(client, MOVE, VolumeMoveRequest(node=node_id, source=node_id), name=volume)
    except SwarmletError as error:
        app.warn(f"volume {volume} is not in use yet: {error.message}; see swarmlet status")
    else:
        app.note(f"Volume {volume} keeps the data that it has on this machine.")


def save_backup(app: App, path: Path, get_passphrase: Callable[[], str]) -> None:
    """Fetch the cluster's state, and write it to a file, sealed with a passphrase."""
    state = ask(app.client_with_timeout(timeout=FORMING), SAVE_STATE).state
    taken_at = utc_now().isoformat(timespec="seconds")
    passphrase = get_passphrase()
    with app.note_if_slow("computing the key from the passphrase; this is slow on purpose …"):
        write_private_file(path, backups.seal(state, passphrase, taken_at=taken_at))


def open_state(raw: bytes, file: str | None) -> bytes:
    """Decrypt a backup with the passphrase in a file, or with one that the user types."""
    try:
        return backups.open_state(raw, read_passphrase(file, confirm=False))
    except backups.WrongPassphrase:
        if file is None:
            raise
    # Up to 0.3.0, a file's byte order mark was a part of the passphrase.
    line = read_file(Path(file)).decode(errors="replace").partition("\n")[0].rstrip("\r")
    return backups.open_state(raw, line)


def read_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as exc:
        raise BadValue(f"cannot read {path}", why=exc.strerror or str(exc)) from exc


def read_passphrase(file: str | None, *, confirm: bool) -> str:
    """Read the passphrase from a file, or prompt for it; twice with ``confirm``."""
    if file is not None:
        passphrase = file_text(read_file(Path(file))).partition("\n")[0]
    elif sys.stdin.isatty():
        passphrase = console.prompt_hidden("Passphrase", twice=confirm)
    else:
        raise NotConfirmed(
            "a backup needs a passphrase, because it contains all secrets and the key of the CA",
            why="there is no terminal to ask for it",
            advice="add --passphrase-file FILE",
        )
    if not passphrase:
        raise BadValue("the passphrase is empty", advice="choose a passphrase of several words")
    return passphrase
