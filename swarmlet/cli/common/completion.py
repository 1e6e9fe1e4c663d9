"""Candidates for shell completion: names from the API, each with a short description.

The user is waiting, so slow answers are left out and errors are not shown.
"""

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from typing import Final

import click
from click.shell_completion import CompletionItem

from swarmlet.cli import contexts
from swarmlet.cli.app import App
from swarmlet.cli.common import ago, services, tasks
from swarmlet.cli.common.output import count_of
from swarmlet.client.objects import list_objects
from swarmlet.client.typed import ask
from swarmlet.display.cells import short_image
from swarmlet.model.api import clients, https, notifications
from swarmlet.model.api.docker.base import Kind
from swarmlet.model.api.docker.files import CONFIGS, SECRETS, ApiFile
from swarmlet.model.api.docker.networks import NETWORKS
from swarmlet.model.api.docker.nodes import NODES
from swarmlet.model.api.images import LIST_IMAGES
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery
from swarmlet.model.api.work import LIST_WORK, WorkQuery

#: Seconds for fetching the candidates. They include a first login by ssh, from far away.
TIMEOUT: Final = 3.0

#: The completion type of a word that continues, such as ``name=``: the shell adds no space.
OPEN: Final = "open"

#: A candidate and its description.
Completion = tuple[str, str]


class _QuietApp(App):
    """An App that prints no warnings, which would garble the line being completed."""

    def warn(self, text: str) -> None:
        """Discard the warning."""


def complete_names(
    ctx: click.Context, kinds: Sequence[str], incomplete: str
) -> list[CompletionItem]:
    if kinds[0] in ("file", "dir"):  # the shell completes paths itself
        return [CompletionItem(incomplete, type=kinds[0])]
    candidates = _read_with_timeout(_app(ctx), kinds)
    return [
        CompletionItem(text, type=OPEN if text.endswith("=") else "plain", help=description or None)
        for text, description in candidates
        if text.startswith(incomplete)
    ]


def complete_copied_path(
    ctx: click.Context, _param: click.Parameter, incomplete: str
) -> list[CompletionItem]:
    """Complete a local path, or the ``SERVICE:`` before a path in a task."""
    if ":" in incomplete:
        return []
    # A path needs no login.
    names = [] if "/" in incomplete else complete_names(ctx, ("service",), incomplete)
    prefixes = [CompletionItem(f"{name.value}:", type=OPEN, help=name.help) for name in names]
    return [*prefixes, CompletionItem(incomplete, type="file")]


def complete_filters(
    ctx: click.Context, keys: Sequence[str], incomplete: str
) -> list[CompletionItem]:
    """Complete the key of a ``-f KEY=VALUE`` filter or, after the ``=``, its value."""
    key, equals, value = incomplete.partition("=")
    if not equals:
        fit = (filter_key for filter_key in keys if filter_key.startswith(key))
        return [CompletionItem(f"{filter_key}=", type=OPEN) for filter_key in fit]
    if key in _WORDS:
        values = [CompletionItem(word) for word in _WORDS[key] if word.startswith(value)]
    else:
        path = ctx.command_path.split()
        kind = path[-2] if key == "name" and len(path) > 1 else key
        values = complete_names(ctx, (kind,), value) if kind in _KINDS else []
    return [
        CompletionItem(f"{key}={completion.value}", type=completion.type, help=completion.help)
        for completion in values
    ]


#: The filters that have a fixed set of values.
_WORDS: Final = {
    "role": ("manager", "worker"),
    "membership": ("accepted", "pending"),
    "desired-state": ("running", "shutdown", "accepted"),
    "mode": ("replicated", "global", "replicated-job", "global-job"),
    "scope": ("swarm", "local"),
    "driver": ("overlay", "bridge", "host", "null"),
    "dangling": ("true", "false"),
    "type": ("service", "node", "secret", "config", "network", "container", "image", "volume"),
}


def _app(ctx: click.Context) -> App:
    """Build an App for the host or context that the partial command line names."""
    params = ctx.find_root().params
    flags = (params.get(name) or "" for name in ("host", "certs", "context_name"))
    app = _QuietApp()
    app.configure(flags=contexts.ConnectionFlags(*flags), color="never", style="", quiet=True)
    return app


def _read_with_timeout(app: App, kinds: Sequence[str]) -> list[Completion]:
    """Fetch candidates in a daemon thread; leave out the kinds that fail or come too late.

    A login that takes longer is not ended, so that ssh has it ready for the next completion.
    """
    candidates: list[Completion] = []

    def run() -> None:
        with closing(app):
            for kind in kinds:
                with suppress(Exception):
                    found = list(_KINDS[kind](app))
                    candidates.extend(found)

    reader = threading.Thread(target=run, daemon=True)
    reader.start()
    reader.join(TIMEOUT)
    return list(candidates)


def _services(app: App) -> Iterable[Completion]:
    for service in services.list_services(app):
        image = short_image(service.spec.task_template.container.image)
        yield service.spec.name, f"{services.format_replicas(service)} {image}"


def _scales(app: App) -> Iterable[Completion]:
    for service in services.list_services(app):
        yield f"{service.spec.name}=", services.format_replicas(service)


def _nodes(app: App) -> Iterable[Completion]:
    for node in list_objects(app.client, NODES):
        yield node.name, f"{node.spec.role}, {node.status.state}, {node.spec.availability}"


def _images(app: App) -> Iterable[Completion]:
    for image in ask(app.client, LIST_IMAGES):
        for name in image.tagged_names:
            yield name, ", ".join(image.services)


def _volumes(app: App) -> Iterable[Completion]:
    volumes = ask(app.client, LIST_VOLUMES, VolumeListQuery()).volumes
    return {volume.name: ", ".join(volume.services) for volume in volumes}.items()


def _tasks(app: App) -> Iterable[Completion]:
    names = tasks.NameCache(app)
    for task in tasks.sort_tasks(tasks.fetch_tasks(app), names):
        if task.desired_state == "running":
            service = names.services.get(task.service_id, task.service_id)
            node = names.node(task.node_id)
            yield f"{service}.{task.slot or node}", f"{task.status.state} on {node or 'no node'}"


def _stacks(app: App) -> Iterable[Completion]:
    for name, count in services.count_by_stack(app):
        yield name, count_of(count, "service")


def _networks(app: App) -> Iterable[Completion]:
    for network in list_objects(app.client, NETWORKS):
        yield network.name, f"{network.driver}, {network.scope}"


def _files(kind: Kind[ApiFile]) -> Callable[[App], Iterable[Completion]]:
    def read(app: App) -> Iterable[Completion]:
        for obj in list_objects(app.client, kind):
            yield obj.spec.name, f"created {ago.describe_age(obj.created_at)}"

    return read


def _clients(app: App) -> Iterable[Completion]:
    for client in ask(app.client, clients.LIST):
        yield client.name, f"until {client.expires_at[:10]}"


def _receivers(app: App) -> Iterable[Completion]:
    for receiver in ask(app.client, notifications.SHOW).receivers:
        yield receiver.name, receiver.address


def _certificates(app: App) -> Iterable[Completion]:
    for certificate in ask(app.client, https.CERTIFICATES):
        yield certificate.host, certificate.state


def _work(app: App) -> Iterable[Completion]:
    listed = ask(app.client, LIST_WORK, WorkQuery()).work
    return {work.name: f"{work.kind}, {work.state}" for work in reversed(listed)}.items()


def _contexts(app: App) -> Iterable[Completion]:
    store = contexts.open_context_store(os.environ)
    yield contexts.DEFAULT, "this machine's daemon"
    for name in store.names():
        context = store.get(name)
        yield name, context.description or ", ".join(context.hosts)


def _constraints(app: App) -> Iterable[Completion]:
    yield from (("node.role==manager", ""), ("node.role==worker", ""))
    nodes = list_objects(app.client, NODES)
    yield from ((f"node.hostname=={node.name}", "") for node in nodes)
    labels = (label for node in nodes for label in node.spec.labels.items())
    for key, value in sorted(set(labels)):
        yield f"node.labels.{key}=={value}", ""


_KINDS: Final[dict[str, Callable[[App], Iterable[Completion]]]] = {
    "service": _services,
    "scale": _scales,
    "node": _nodes,
    "task": _tasks,
    "stack": _stacks,
    "network": _networks,
    "image": _images,
    "volume": _volumes,
    "secret": _files(SECRETS),
    "config": _files(CONFIGS),
    "client": _clients,
    "receiver": _receivers,
    "certificate": _certificates,
    "work": _work,
    "context": _contexts,
    "constraint": _constraints,
}
