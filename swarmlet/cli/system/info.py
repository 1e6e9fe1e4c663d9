"""``info``, ``version`` and ``completion``: information about the daemon and the command line."""

import click

from swarmlet import __version__
from swarmlet.cli import shells
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT
from swarmlet.cli.common.output import print_object
from swarmlet.cli.errors import rewrite_docker_message
from swarmlet.client.system import get_info
from swarmlet.client.typed import decode
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.system import ApiVersions
from swarmlet.model.json_types import Json


@click.command(epilog=example("swarmlet info", "swarmlet info --format json"))
@FORMAT
@pass_app
def info(app: App) -> None:
    """Show the state of this node and its cluster."""
    if app.style != "table":
        print_object(app, app.client.get("/info"))
        return
    system_info = get_info(app.client)
    swarm = system_info.swarm
    facts = [
        ("Node", f"{system_info.name} ({swarm.node_id or 'none'})"),
        ("Address", swarm.node_addr or "-"),
        ("Swarm", swarm.local_node_state),
        ("Manager", "yes" if swarm.control_available else "no"),
        ("Cluster", swarm.cluster.id if swarm.cluster else "-"),
        ("Managers", "-" if swarm.managers is None else swarm.managers),
        ("Nodes", "-" if swarm.nodes is None else swarm.nodes),
        ("Error", rewrite_docker_message(swarm.error)),
        ("Engine", system_info.server_version or "does not answer"),
    ]
    for name, value in facts:
        if value != "":
            app.out(f"{name + ':':<10} {value}")
    for warning in system_info.warnings or ():
        app.warn(warning.removeprefix("WARNING: "))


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
    versions = decode(daemon, ApiVersions)
    release = versions.version_of("swarmlet") or "?"
    app.out(f"Server: swarmlet {release}, API {versions.api_version or '?'}")
    if engine := versions.version_of("Engine"):
        app.out(f"Engine: {engine}")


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
