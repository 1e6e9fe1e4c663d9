"""Finds the saved context that commands use, and keeps its hosts to the cluster's managers."""

import os

from swarmlet.cli import contexts
from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError
from swarmlet.client.dial import SshAddress


def selected_context(app: App) -> contexts.Context | None:
    """Return the saved context that commands use, or None."""
    store = contexts.open_context_store(os.environ)
    name = app.context_selection().context
    return None if name == contexts.DEFAULT else store.get(name)


def uses_ssh(context: contexts.Context) -> bool:
    return all(isinstance(address, SshAddress) for address in context.addresses)


def record_role(app: App, node_id: str, role: str | None) -> None:
    """Keep the hosts of the context in use to managers. ``role`` is None for a removed node.

    Commands go to the first host that answers, even if it is a worker or in another cluster by now.
    """
    try:
        context = selected_context(app)
        if context is None or node_id not in context.machines:
            return
        others = {key: url for key, url in context.machines.items() if key != node_id}
        unused = {context.machines[node_id]} - set(others.values())
        hosts = tuple(url for url in context.hosts if url not in unused)
        if role == "manager":
            hosts = (*hosts, *unused) if uses_ssh(context) else context.hosts
        changed = context._replace(
            hosts=hosts or context.hosts, machines=context.machines if role else others
        )
        contexts.open_context_store(os.environ).update(changed)
    except CliError as error:
        app.warn(f"the context was not updated: {error.message}")
