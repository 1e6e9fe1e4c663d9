"""``unlock`` and ``unlock-key``: for autolock, which encrypts a manager's keys on its disk."""

import sys
from contextlib import suppress

import click

from swarmlet.api.core.messages import LOCKED
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.errors import CliError
from swarmlet.client.dial import DaemonAddress, DaemonUnreachable
from swarmlet.client.system import get_editable_swarm, get_info, get_unlock_key, write_swarm
from swarmlet.runtime import console


def print_unlock_key(app: App) -> str:
    """Print the purpose of the unlock key, and return the key."""
    app.note(
        "After a restart, a manager is locked until you run  sudo swarmlet unlock  with this key."
    )
    app.note("Keep the key in a password manager: without it, no manager can start again.")
    return get_unlock_key(app.client)


@click.command("unlock-key", epilog=example("swarmlet unlock-key", "swarmlet unlock-key --rotate"))
@click.option("--rotate", is_flag=True, help="Replace the key. Managers use the new one at once.")
@click.option("-q", "--quiet", is_flag=True, help="Show the key only.")
@pass_app
def unlock_key(app: App, *, rotate: bool, quiet: bool) -> None:
    """Show the key that unlocks managers after a restart, or replace it."""
    swarm = get_editable_swarm(app.client)
    if not swarm.details.has_autolock:
        raise CliError(
            "autolock is off: there is no unlock key",
            advice="swarmlet update --autolock=true turns it on",
        )
    if rotate:
        write_swarm(app.client, swarm, rotateManagerUnlockKey="true")
    if quiet or app.quiet:
        app.out(get_unlock_key(app.client))
        return
    if rotate:
        app.note("The key was replaced. A manager that is off now still needs the old key.")
        app.note("Keep the old key until swarmlet node ls shows all managers as Reachable.")
    app.out(print_unlock_key(app))


@click.command(epilog=example("sudo swarmlet unlock", "sudo swarmlet unlock < key.txt"))
@pass_app
def unlock(app: App) -> None:
    """Unlock this manager after a restart. Asks for the key, or reads it from a pipe.

    If the context has several managers, the command unlocks the first locked one.
    """
    app.expect_node_error(LOCKED.replace('"', "'"))  # a header has it with single quotes
    addresses = app.addresses
    locked = any(_is_locked(app, address) for address in addresses)
    if not locked:
        app.use_only(addresses)
    key = _prompt_for_key() if locked else ""  # else the daemon explains the refusal
    app.client_with_timeout(timeout=60.0).post("/swarm/unlock", {"UnlockKey": key})
    app.note("This manager is unlocked.")


def _is_locked(app: App, address: DaemonAddress) -> bool:
    app.use_only([address])
    with suppress(DaemonUnreachable):
        return get_info(app.client).swarm.local_node_state == "locked"
    return False


def _prompt_for_key() -> str:
    if sys.stdin.isatty():
        return console.prompt_hidden("Unlock key").strip()
    return sys.stdin.readline().removeprefix("\ufeff").strip()
