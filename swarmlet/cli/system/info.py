"""``info``, ``version`` and ``completion``: information about the daemon and the command line."""

import click

from swarmlet import __version__
from swarmlet.cli import shells
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT
from swarmlet.cli.common.output import print_object
from swarmlet.cli.errors import rewrite_docker_message
from swarmlet.errors import SwarmletError
from swarmlet.model.json_types import Json


@click.command(epilog=example("swarmlet info", "swarmlet info --format json"))
@FORMAT
@pass_app
def info(app: App) -> None:
    """Show the state of this node and its cluster."""
    system_info = app.client.get("/info")
    if app.style != "table":
        print_object(app, system_info)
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
        ("Error", rewrite_docker_message(swarm.get("Error") or "")),
        ("Engine", system_info.get("ServerVersion") or "does not answer"),
    ]
    for name, value in facts:
        if value != "":
            app.out(f"{name + ':':<10} {value}")
    for warning in system_info.get("Warnings") or ():
        app.warn(str(warning).removeprefix("WARNING: "))


@click.command(epilog=example("swarmlet version"))
@FORMAT
@pass_app
def version(app: App) -> None:
    """Show the versions of the command line and of the daemon."""
    try:
        daemon: Json = app.client.get("/version")
        problem = ""
    except SwarmletError as error:
        daemon, problem = {}, error.message
    if app.style != "table":
        print_object(app, {"Client": {"Version": __version__}, "Server": daemon or None})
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
    app.out(shells.completion_script(click.get_current_context().find_root().command, shell))
