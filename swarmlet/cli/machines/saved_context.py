"""Keeps the ssh addresses of a cluster's machines in a context."""

import itertools
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from swarmlet.cli import contexts
from swarmlet.cli.app import App
from swarmlet.cli.common import current_context
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines.machine import Machine


def choose_name(requested: str, machines: Sequence[Machine]) -> str:
    """The context for ``setup``: one that has these machines, or a new name. Raises BadValue."""
    store = contexts.open_context_store(os.environ)
    urls = {machine.url for machine in machines}
    for name in store.names():
        with suppress(CliError):  # a damaged context is nobody's
            if requested in {"", name} and urls & set(store.get(name).hosts):
                return name
    if requested:
        store.check_new_name(requested)
        return requested
    names = _numbered(machines[0].system.hostname.partition(".")[0])
    return next(name for name in names if name not in {*store.names(), contexts.DEFAULT})


def name_after(cluster: str, machines: Sequence[Machine]) -> str:
    """Choose a context name for a restored cluster, but none that leads to other machines."""
    store = contexts.open_context_store(os.environ)
    urls = {machine.url for machine in machines}

    def is_usable(name: str) -> bool:
        if name not in store.names():
            return name != contexts.DEFAULT
        with suppress(CliError):  # a damaged context is nobody's
            context = store.get(name)
            return bool(urls & {*context.hosts, *context.machines.values()})
        return False

    return next(filter(is_usable, _numbered(cluster)))


def _numbered(text: str) -> Iterator[str]:
    """Valid names of contexts that resemble a text: ``prod``, ``prod-2`` and so on."""
    base = re.sub(r"[^A-Za-z0-9-]", "", text).strip("-") or "cluster"
    yield base
    for number in itertools.count(2):
        yield f"{base}-{number}"


def remember(context: contexts.Context, machines: Sequence[Machine]) -> None:
    """Store how nodes are reached. A context that uses ssh also gets the managers as hosts."""
    machines = [machine for machine in machines if "-J" not in machine.options]
    known = {**context.machines, **{machine.node.node_id: machine.url for machine in machines}}
    current_context.save_machines(context, known, {m.url: m.node.is_manager for m in machines})


def save_and_use(app: App, name: str, machines: Sequence[Machine]) -> None:
    store = contexts.open_context_store(os.environ)
    managers = [machine.url for machine in machines if machine.node.is_manager]
    if name not in store.names():
        store.create(name, managers, "made by swarmlet setup", {})
    context = store.get(name)
    if not context.machines.keys() & {machine.node.node_id for machine in machines}:
        # Its other hosts may be of an earlier cluster on these machines.
        context = context._replace(hosts=tuple(managers), machines={})
    remember(context, machines)
    store.use(name)
    choice = contexts.select_context(contexts.ConnectionFlags(), os.environ, name)
    if choice.context != name:
        app.warn(f"{choice.source} is set, and takes precedence over the context {name}")
