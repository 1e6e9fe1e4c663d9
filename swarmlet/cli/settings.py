"""``update`` (settings of the cluster), ``info``, ``version``, ``completion``."""

import json
from collections.abc import Callable, Mapping
from typing import Any, Final

import click

from swarmlet import __version__
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.options import AUTOLOCK, FORMAT
from swarmlet.cli.problems import BadValue, UsageError
from swarmlet.cli.unlocking import print_unlock_key
from swarmlet.errors import SwarmletError
from swarmlet.model import host_access
from swarmlet.stack import quantities

Json = Any


HISTORY: Final = click.option(
    "--task-history-limit",
    type=int,
    help="Number of tasks to keep for each slot, the present one included.",
)
HEARTBEAT: Final = click.option(
    "--dispatcher-heartbeat", metavar="TIME", help="Time between two heartbeats of a node."
)
CERT_EXPIRY: Final = click.option(
    "--cert-expiry", metavar="TIME", help="Validity of node certificates."
)


def parse_duration_option(flag: str, text: str) -> int:
    """The value of an option that is a length of time."""
    return _parse_flag(flag, text, quantities.parse_duration)


def parse_timeout(timeout: str) -> float | None:
    """The value of ``--timeout``; None for no limit."""
    return parse_duration_option("--timeout", timeout) / 1e9 if timeout else None


def _parse_flag(flag: str, text: str, parse: Callable[[str], int]) -> int:
    try:
        return parse(text)
    except ValueError as exc:
        raise BadValue(f"{flag}: {exc}") from exc


@click.command(
    epilog=example(
        "swarmlet update --task-history-limit 3",
        "swarmlet update --suspect-after 3s --down-after 10s",
    )
)
@HISTORY
@HEARTBEAT
@CERT_EXPIRY
@AUTOLOCK
@click.option("--no-autolock", is_flag=True, help="Managers need no key after a restart.")
@click.option(
    "--suspect-after", metavar="TIME", help="Time without heartbeats after which a node is suspect."
)
@click.option(
    "--down-after", metavar="TIME", help="Time without heartbeats after which a node is down."
)
@click.option(
    "--allow-privileged/--no-allow-privileged",
    default=None,
    help="Allow services to use devices, GPUs and privileged containers.",
)
@pass_app
def update(
    app: App,
    /,
    task_history_limit: int | None,
    *,
    autolock: bool | None,
    no_autolock: bool,
    allow_privileged: bool | None,
    **given: str | None,
) -> None:
    """Change settings of the cluster."""
    autolock = False if no_autolock else autolock
    changes = _times(given)
    if not changes and {task_history_limit, autolock, allow_privileged} == {None}:
        raise UsageError("nothing to change", advice="give at least one option; --help lists them")
    swarm = app.client.get("/swarm")
    spec = swarm["Spec"]
    _set_history_limit(spec, task_history_limit)
    if allow_privileged is not None:
        word = "true" if allow_privileged else "false"
        spec["Labels"] = (spec.get("Labels") or {}) | {host_access.ALLOWED: word}
    if autolock is not None:
        spec.setdefault("EncryptionConfig", {})["AutoLockManagers"] = autolock
    for key, value in changes.items():
        _set(spec, key, value)
    if changes:
        _warn_of_times(app, spec)
    app.client.post("/swarm/update", spec, {"version": str(swarm["Version"]["Index"])})
    app.note("The cluster's settings were changed.")
    if autolock:
        app.out(print_unlock_key(app))


def _warn_of_times(app: App, spec: Json) -> None:
    from swarmlet.model import defaults

    labels = spec.get("Labels") or {}
    suspect, down = (labels.get(label) for label in (defaults.SUSPECT_LABEL, defaults.DOWN_LABEL))
    if suspect and down and float(down) < float(suspect):
        app.warn(f"--down-after is shorter than --suspect-after: {suspect}s is used for both")


def initial_cluster_spec(history: int | None, **options: str | None) -> Json:
    """The settings of a new cluster."""
    spec: Json = {}
    _set_history_limit(spec, history)
    for key, value in _times(options).items():
        _set(spec, key, value)
    return spec


def _times(options: Mapping[str, str | None]) -> dict[str, int]:
    return {
        key: parse_duration_option("--" + key.replace("_", "-"), value)
        for key, value in options.items()
        if value is not None
    }


def _set_history_limit(spec: Json, limit: int | None) -> None:
    if limit is not None:
        spec.setdefault("Orchestration", {})["TaskHistoryRetentionLimit"] = limit


def _set(spec: Json, key: str, value: int) -> None:
    from swarmlet.model import defaults  # dear, and the other commands here do without

    seconds = f"{value / quantities.NANOS:g}"
    match key:
        case "dispatcher_heartbeat":
            spec.setdefault("Dispatcher", {})["HeartbeatPeriod"] = value
        case "cert_expiry":
            spec.setdefault("CAConfig", {})["NodeCertExpiry"] = value
        case "suspect_after":
            spec["Labels"] = (spec.get("Labels") or {}) | {defaults.SUSPECT_LABEL: seconds}
        case _:
            spec["Labels"] = (spec.get("Labels") or {}) | {defaults.DOWN_LABEL: seconds}


@click.command(epilog=example("swarmlet info", "swarmlet info --format json"))
@FORMAT
@pass_app
def info(app: App, style: str) -> None:
    """Show the state of this node and its cluster."""
    system_info = app.client.get("/info")
    style = style or app.style
    if style and style != "table":
        print_object(app, system_info, style)
        return
    swarm = system_info.get("Swarm") or {}
    cluster = swarm.get("Cluster") or {}
    facts = [
        ("Node", f"{system_info.get('Name', '')} ({swarm.get('NodeID') or 'none'})"),
        ("Address", swarm.get("NodeAddr") or "-"),
        ("Swarm", swarm.get("LocalNodeState", "inactive")),
        ("Manager", "yes" if swarm.get("ControlAvailable") else "no"),
        ("Cluster", cluster.get("ID") or "-"),
        ("Managers", swarm.get("Managers", "-") if swarm.get("ControlAvailable") else "-"),
        ("Nodes", swarm.get("Nodes", "-") if swarm.get("ControlAvailable") else "-"),
        ("Error", swarm.get("Error") or ""),
        ("Engine", system_info.get("ServerVersion") or "does not answer"),
    ]
    for name, value in facts:
        if value != "":
            app.out(f"{name + ':':<10} {value}")


@click.command(epilog=example("swarmlet version"))
@FORMAT
@pass_app
def version(app: App, style: str) -> None:
    """Show the versions of the command line and of the daemon."""
    try:
        daemon: Json = app.client.get("/version")
        problem = ""
    except SwarmletError as error:
        daemon, problem = {}, error.message
    style = style or app.style
    if style and style != "table":
        print_object(app, {"Client": {"Version": __version__}, "Server": daemon or None}, style)
        return
    app.out(f"Client: swarmlet {__version__}")
    if problem:
        app.out("Server: does not answer")
        app.note(problem)
        return
    parts = {str(c.get("Name")): str(c.get("Version")) for c in daemon.get("Components") or ()}
    app.out(f"Server: swarmlet {parts.get('swarmlet', '?')}, API {daemon.get('ApiVersion', '?')}")
    if "Engine" in parts:
        app.out(f"Engine: {parts['Engine']}")


@click.command(
    epilog=example('eval "$(swarmlet completion bash)"', "swarmlet completion fish | source")
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@pass_app
def completion(app: App, shell: str) -> None:
    """Print the script that completes commands, options and names in a shell.

    bash: eval "$(swarmlet completion bash)" in ~/.bashrc; zsh: the same in ~/.zshrc, after
    compinit; fish: swarmlet completion fish > ~/.config/fish/completions/swarmlet.fish
    """
    from swarmlet.cli import shells
    from swarmlet.cli.main import cli

    app.out(shells.completion_script(cli, shell))


def print_object(app: App, value: Json, style: str) -> None:
    """One object as JSON on one line, or through a template."""
    if style == "json":
        app.out(json.dumps(value))
        return
    from swarmlet.cli import template

    app.out(template.parse_template(style).render(value))


def print_objects(app: App, values: list[Json], style: str) -> None:
    """What ``inspect`` prints: a JSON array, or one line for each object."""
    if style and style != "table":
        for value in values:
            print_object(app, value, style)
    else:
        app.out(json.dumps(values, indent=4, ensure_ascii=False))
