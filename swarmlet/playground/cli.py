"""``swarmlet playground``: the commands."""

import json
import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec
from click.core import ParameterSource

from swarmlet.playground import machine, provision
from swarmlet.playground.layout import DEFAULT_NAME, PlaygroundLayout, check_name
from swarmlet.playground.playground import Playground, PlaygroundOptions, default_roots
from swarmlet.playground.progress import ConsoleStepReporter
from swarmlet.playground.state import HostStatus
from swarmlet.runtime import console

NAME: Final = click.option(
    "--name",
    default=DEFAULT_NAME,
    show_default=True,
    metavar="NAME",
    help="Name of the playground.",
)


def _example(*lines: str) -> str:
    """Format example commands as a help epilog that click does not rewrap."""
    return "\b\nExample:\n" + "\n".join(f"  {line}" for line in lines)


def _engines(_: click.Context, __: click.Parameter, options: tuple[str, ...]) -> dict[str, str]:
    pairs = [text.partition("=") for text in options]
    for host, _sign, program in pairs:
        if not host or not program:
            raise click.BadParameter("write HOST=PROGRAM, for example w1=/opt/docker/dockerd")
    return {host: program for host, _sign, program in pairs}


def _groups(
    _: click.Context, __: click.Parameter, options: tuple[str, ...]
) -> tuple[tuple[str, ...], ...]:
    return tuple(tuple(text.split(",")) for text in options)


@click.group(
    "playground",
    epilog=_example("sudo swarmlet playground up", "sudo swarmlet playground status"),
)
def playground() -> None:
    """Run a test cluster on this machine. Each host has its own network and Docker Engine."""


@playground.command(
    epilog=_example(
        "sudo swarmlet playground up --managers 3 --workers 2",
        'eval "$(sudo swarmlet playground up --ssh)"',
    )
)
@click.option("--managers", default=3, show_default=True, help="Number of managers.")
@click.option("--workers", default=2, show_default=True, help="Number of workers.")
@click.option("--init/--no-init", default=True, help="Form a cluster, or start only the daemons.")
@click.option(
    "--engine", default="dockerd", metavar="PROGRAM", help="Program that is used as dockerd."
)
@click.option(
    "--engine-of",
    "engines",
    multiple=True,
    metavar="HOST=PROGRAM",
    callback=_engines,
    help="Use another dockerd on one host. Its containerd must be in the same folder.",
)
@click.option(
    "--engine-arg",
    "engine_args",
    multiple=True,
    metavar="ARG",
    help="Additional option for dockerd.",
)
@click.option(
    "--subnet",
    "subnets",
    multiple=True,
    metavar="HOST,HOST...",
    callback=_groups,
    help="Put these hosts in a subnet of their own, behind a router. Can be repeated.",
)
@click.option(
    "--nat",
    multiple=True,
    metavar="HOST,HOST...",
    callback=_groups,
    help="Put these hosts behind a router that masquerades them. Can be repeated.",
)
@click.option("--ipv6", is_flag=True, help="Give the hosts IPv6 addresses too.")
@click.option(
    "--ssh", is_flag=True, help="Make empty hosts a, b, c, … with sshd, for swarmlet setup."
)
@click.option("--hosts", default=4, show_default=True, help="Number of hosts, with --ssh.")
@click.option("--retain", is_flag=True, help="Keep the hosts if the command fails.")
@click.option("--daemon/--no-daemon", default=True, hidden=True)
@NAME
def up(
    *,
    managers: int,
    workers: int,
    hosts: int,
    daemon: bool,
    name: str,
    **given: Any,  # noqa: ANN401
) -> None:
    """Create a playground with a cluster, or with empty hosts.

    With --ssh, stdout has a line for eval, after which the shell's ssh logs in to the hosts.
    """
    options = PlaygroundOptions(**given)
    _refuse_unused_options(ssh=options.ssh)
    if options.ssh:
        managers, workers = hosts, 0
    if not daemon:
        options = msgspec.structs.replace(options, daemon=None)
    cluster = Playground.create(
        name, managers=managers, workers=workers, options=options, progress=ConsoleStepReporter()
    )
    first = cluster.status()[0]
    option = "" if name == DEFAULT_NAME else f" --name {name}"
    console.echo(f"\nplayground {name} is up, {first.name} is {first.address}.  Next:\n", err=True)
    if options.ssh:
        console.echo(f'export PATH={shlex.quote(str(cluster.layout.ssh_dir / "bin"))}:"$PATH"')
        machines = " ".join(f"root@{host.name}" for host in cluster.record.hosts[:3])
        console.echo(f"    swarmlet setup {machines}", err=True)
    elif daemon:
        command = "docker node ls" if options.init else "swarmlet init"
        console.echo(f"    swarmlet playground exec{option} {first.name} -- {command}", err=True)
    console.echo(f"    swarmlet playground status{option}", err=True)
    console.echo(f"    swarmlet playground down{option}", err=True)


def _refuse_unused_options(*, ssh: bool) -> None:
    """Refuse the options of ``up`` that have no effect on this kind of hosts."""
    context = click.get_current_context()
    unused = {"managers", "workers", "engine", "engines", "engine_args"} if ssh else {"hosts"}
    for option in context.command.params:
        source = context.get_parameter_source(option.name or "")
        if option.name in unused and source is ParameterSource.COMMANDLINE:
            raise click.UsageError(
                f"{option.opts[0]} {'cannot be used with' if ssh else 'needs'} --ssh"
            )


@playground.command(epilog=_example("sudo swarmlet playground status --format json"))
@click.option(
    "--format",
    "style",
    type=click.Choice(["table", "json"]),
    default="table",
    show_default=True,
    help="Output format.",
)
@NAME
def status(style: str, name: str) -> None:
    """Show the hosts with their states, addresses and sockets."""
    hosts = Playground.open(name).status()
    if style == "json":
        console.echo(json.dumps(msgspec.to_builtins(hosts, enc_hook=str), indent=1))
    else:
        console.echo(_table(hosts))


@playground.command(
    epilog=_example("sudo swarmlet playground kill m1", "sudo swarmlet playground kill m1 m2")
)
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@NAME
def kill(hosts: tuple[str, ...], name: str) -> None:
    """Cut the power of hosts: kill all their processes, and silence their network."""
    _open(name).kill(*hosts)


@playground.command(epilog=_example("sudo swarmlet playground start m1"))
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@NAME
def start(hosts: tuple[str, ...], name: str) -> None:
    """Boot hosts again after a power cut."""
    cluster = _open(name)
    with ConsoleStepReporter().step(f"started {', '.join(hosts)}"):
        cluster.start(*hosts)


@playground.command("stop-daemon", epilog=_example("sudo swarmlet playground stop-daemon m1"))
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option("--kill", "sigkill", is_flag=True, help="Send SIGKILL instead of SIGTERM.")
@NAME
def stop_daemon(*, hosts: tuple[str, ...], sigkill: bool, name: str) -> None:
    """Stop swarmletd on hosts. Their engines and containers continue."""
    cluster = _open(name)
    with ConsoleStepReporter().step(f"stopped swarmletd on {', '.join(hosts)}"):
        cluster.stop_daemon(*hosts, kill=sigkill)


@playground.command("start-daemon", epilog=_example("sudo swarmlet playground start-daemon m1"))
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@NAME
def start_daemon(hosts: tuple[str, ...], name: str) -> None:
    """Start swarmletd on hosts again."""
    cluster = _open(name)
    with ConsoleStepReporter().step(f"started swarmletd on {', '.join(hosts)}"):
        cluster.start_daemon(*hosts)


@playground.command(epilog=_example("sudo swarmlet playground freeze w1 --for 10"))
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option(
    "--for",
    "seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=5.0,
    show_default=True,
    metavar="SECONDS",
    help="Duration in seconds.",
)
@NAME
def freeze(hosts: tuple[str, ...], seconds: float, name: str) -> None:
    """Freeze hosts for some seconds, as during the migration of a VM."""
    _open(name).freeze(*hosts, seconds=seconds)


@playground.command(epilog=_example("sudo swarmlet playground cut w1"))
@click.argument("host")
@NAME
def cut(host: str, name: str) -> None:
    """Disconnect a host from the network. The host continues to run."""
    _open(name).cut(host)


@playground.command(
    epilog=_example("sudo swarmlet playground heal w1", "sudo swarmlet playground heal")
)
@click.argument("host", required=False)
@NAME
def heal(host: str | None, name: str) -> None:
    """Connect HOST to the network again. Without HOST, connect all, and end a partition."""
    _open(name).heal(host)


@playground.command(epilog=_example("sudo swarmlet playground partition m1,w1 m2,m3,w2"))
@click.argument("groups", nargs=-1, required=True, metavar="HOST,HOST... HOST,HOST...")
@NAME
def partition(groups: tuple[str, ...], name: str) -> None:
    """Split the network: hosts of different groups cannot reach each other until `heal`."""
    _open(name).partition(*[group.split(",") for group in groups])


@playground.command(
    epilog=_example(
        "sudo swarmlet playground renumber w1", "sudo swarmlet playground renumber w1 10.99.0.77"
    )
)
@click.argument("host")
@click.argument("address", required=False, default="")
@NAME
def renumber(host: str, address: str, name: str) -> None:
    """Give a host another address, as a new DHCP lease does, and print it."""
    console.echo(_open(name).renumber(host, address))


@playground.command(
    "exec",
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
    epilog=_example("sudo swarmlet playground exec m1 -- docker ps"),
)
@NAME
@click.argument("host")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def exec_(host: str, command: tuple[str, ...], name: str) -> None:
    """Run a command on a host. DOCKER_HOST and SWARMLET_HOST point to the host's API."""
    arguments = command[1:] if command[0] == "--" else command
    argv, environ = _open(name).command_on(host, arguments)
    os.execvpe(argv[0], argv, environ)  # noqa: S606 - replaces this process


@playground.command(
    "load-image", epilog=_example("sudo swarmlet playground load-image shop.tar w1 w2")
)
@click.argument("tar", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("hosts", nargs=-1)
@click.option("--tag", metavar="NAME:TAG", help="Name for an image from a root file system.")
@NAME
def load_image(*, tar: Path, hosts: tuple[str, ...], tag: str | None, name: str) -> None:
    """Load an image on HOSTS (default: all).

    TAR is a file from docker save, or a root file system.
    """
    cluster = _open(name)
    with ConsoleStepReporter().step(f"loaded {tar.name} on {', '.join(hosts) or 'all hosts'}"):
        names = cluster.load_image(tar, hosts, tag=tag)
    for loaded in names:
        console.echo(loaded)


@playground.command(epilog=_example("sudo swarmlet playground down"))
@NAME
def down(name: str) -> None:
    """Remove a playground with all its data."""
    machine.check_root()
    layout = PlaygroundLayout(check_name(name), default_roots())
    if not provision.exists(layout):
        console.echo(f"there is no playground {name}; nothing was done", err=True)
        return
    with ConsoleStepReporter().step(f"removed playground {name}"):
        provision.destroy(layout)


def _open(name: str) -> Playground:
    """Open a playground for a change, which requires root."""
    machine.check_root()
    return Playground.open(name)


def _table(hosts: Sequence[HostStatus]) -> str:
    rows = [("HOST", "ROLE", "STATE", "CABLE", "ADDRESS", "DOCKER_HOST")]
    rows += [(h.name, h.role, h.state, h.cable, h.address, f"unix://{h.socket}") for h in hosts]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ("  ".join(c.ljust(w) for c, w in zip(row, widths, strict=True)) for row in rows)
    return "\n".join(line.rstrip() for line in lines)
