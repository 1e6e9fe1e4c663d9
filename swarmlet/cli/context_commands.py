"""``context create``, ``use``, ``ls``, ``inspect`` and ``rm``."""

import os
from pathlib import Path
from typing import Final

import click

from swarmlet.cli import contexts
from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common.options import CONTEXT, FOLDER, INSPECT_FORMAT, list_options
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.errors import BadValue
from swarmlet.client.dial import DEFAULT_SOCKET, TlsAddress

COLUMNS: Final = (
    Column("NAME", "Name", 0),
    Column("HOSTS", "Hosts", 1),
    Column("DESCRIPTION", "Description", 2),
    Column("CHOSEN BY", "ChosenBy"),
)


@click.command(
    epilog=example(
        "swarmlet context create lab ssh://root@lab-1",
        "swarmlet context create prod tcp://mgr-1 tcp://mgr-2 tcp://mgr-3 --certs ~/laptop",
    )
)
@click.option(
    "--certs",
    type=FOLDER,
    default="",
    metavar="DIR",
    help="Folder with ca.pem, cert.pem and key.pem. The context keeps a copy.",
)
@click.option("--description", default="", metavar="TEXT", help="Text for context ls.")
@click.argument("name")
@click.argument("host", nargs=-1, required=True)
@pass_app
def create(app: App, name: str, host: tuple[str, ...], certs: str, description: str) -> None:
    """Create a context: a name for a cluster.

    HOST is tcp://HOST:2376, ssh://USER@HOST or unix://PATH. If you name several managers, commands
    use the first one that answers, and the next command begins with that one.
    """
    folder = contexts.find_certs_dir(certs or app.connection_flags.certs, os.environ)
    addresses = [contexts.parse_host(url, folder) for url in host]
    files = (
        _certificates(folder)
        if any(isinstance(address, TlsAddress) for address in addresses)
        else {}
    )
    texts = [contexts.format_host(address) for address in addresses]
    contexts.open_context_store(os.environ).create(name, texts, description, files)
    app.out(name)
    app.note(f"For one command: swarmlet --context {name} …; for all: swarmlet context use {name}")


def _certificates(folder: Path) -> dict[str, bytes]:
    """Read and validate a client's certificate files. Raises CertificatesUnreadable."""
    TlsAddress("", 0, folder).context()
    return {name: (folder / name).read_bytes() for name in contexts.CERTIFICATES}


@click.command(epilog=example("swarmlet context use prod", "swarmlet context use default"))
@click.argument("name", type=CONTEXT)
@pass_app
def use(app: App, name: str) -> None:
    """Set the current context. The context named default is the daemon of this machine."""
    contexts.open_context_store(os.environ).use(name)
    app.out(name)
    source = app.context_selection().source
    if source in ("SWARMLET_HOST", "SWARMLET_CONTEXT", contexts.CREDENTIAL):
        app.warn(f"{source} is set, and takes precedence over the current context")


@click.command(epilog=example("swarmlet context ls", "swarmlet context ls -q"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List contexts, and show which one is used and why.

    The first of these that is set decides: -H, --context, SWARMLET_HOST, SWARMLET_CONTEXT,
    SWARMLET_CREDENTIAL, context use. If none is set, commands go to the daemon of this machine.
    """
    store = contexts.open_context_store(os.environ)
    choice = app.context_selection()
    default_host = (
        choice.host or os.environ.get("SWARMLET_HOST") or contexts.format_host(DEFAULT_SOCKET)
    )
    if choice.source == contexts.CREDENTIAL:
        default_host = ", ".join(map(contexts.format_host, app.addresses))
    rows = [_row(contexts.DEFAULT, default_host, "", choice)]
    for name in store.names():
        context = store.get(name)
        rows.append(_row(name, ", ".join(context.hosts), context.description, choice))
    print_table(app, COLUMNS, rows, key="Name")


def _row(
    name: str, host_list: str, description: str, choice: contexts.ContextSelection
) -> dict[str, str]:
    selected_by = (choice.source or "nothing else") if name == choice.context else ""
    return {"Name": name, "Hosts": host_list, "Description": description, "ChosenBy": selected_by}


@click.command(epilog=example("swarmlet context inspect prod"))
@click.argument("name", nargs=-1, required=True, type=CONTEXT)
@INSPECT_FORMAT
@pass_app
def inspect(app: App, name: tuple[str, ...]) -> None:
    """Show details of contexts, without their keys."""
    selected = map(contexts.open_context_store(os.environ).get, name)
    documents = [
        {
            "Name": context.name,
            "Description": context.description,
            "Hosts": list(context.hosts),
            "Folder": str(context.folder),
        }
        for context in selected
    ]
    print_objects(app, documents)


@click.command(epilog=example("swarmlet context rm lab"))
@click.argument("name", nargs=-1, required=True, type=CONTEXT)
@click.option("-f", "--force", is_flag=True, help="Also remove the current context.")
@pass_app
def rm(app: App, name: tuple[str, ...], *, force: bool) -> None:
    """Remove contexts with their certificates. Their clusters continue."""
    store = contexts.open_context_store(os.environ)

    def remove(context_name: str) -> None:
        if context_name == store.current() != contexts.DEFAULT and not force:
            raise BadValue(
                f"the context {context_name} is in use",
                advice="run swarmlet context use default first, or add --force",
            )
        store.remove(context_name)
        app.out(context_name)

    for_each_name(app, name, remove)
