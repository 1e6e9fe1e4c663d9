"""Finds the saved context that commands use, and keeps its host list in step with the managers."""

import os
from collections.abc import Mapping

from swarmlet.cli import contexts
from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError
from swarmlet.client.dial import SshAddress


def selected_context(app: App) -> contexts.Context | None:
    """Return the saved context that commands use, or None."""
    store = contexts.open_context_store(os.environ)
    name = app.context_selection().context
    return None if name == contexts.DEFAULT else store.get(name)


def save_machines(
    context: contexts.Context, machines: Mapping[str, str], roles: Mapping[str, bool]
) -> None:
    """Store the ssh logins of nodes. ``roles`` maps some logins to whether they are managers.

    Managers become hosts of a context that uses ssh. Others stop being hosts, unless none remains.
    """
    uses_ssh = all(isinstance(address, SshAddress) for address in context.addresses)
    urls = dict.fromkeys((*context.hosts, *(roles if uses_ssh else ())))
    hosts = tuple(url for url in urls if roles.get(url, True))
    changed = context._replace(hosts=hosts or context.hosts, machines=machines)
    if changed != context:
        contexts.open_context_store(os.environ).update(changed)


def record_role(app: App, node_id: str, role: str | None) -> None:
    """Keep only managers as hosts of the current context. ``role`` is None for a removed node."""
    try:
        context = selected_context(app)
        url = context.machines.get(node_id) if context else None
        if context and url:
            others = {key: other for key, other in context.machines.items() if key != node_id}
            is_manager = role == "manager"
            roles = {url: is_manager} if is_manager or url not in others.values() else {}
            save_machines(context, context.machines if role else others, roles)
    except CliError as error:
        app.warn(f"the context was not updated: {error.message}")
