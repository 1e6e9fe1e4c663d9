"""``stack deploy``: create or update the services of a stack, then wait for them."""

from collections.abc import Mapping
from itertools import chain
from typing import Any

import click

from swarmlet.cli import (
    stack_data,
    stack_externals,
    stack_files,
    stack_networks,
    stack_ports,
    stack_rollout,
    stack_sharing,
)
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.durations import parse_timeout
from swarmlet.cli.options import DETACH, ENV_FILE, FILE, HUSH, PROFILE, STACK
from swarmlet.cli.service_change import wait_unless_detached
from swarmlet.cli.stack import list_stack_services
from swarmlet.cli.stack_file import LoadedStack, StackInputs, load_stack
from swarmlet.cli.stack_powers import drop_forbidden_privileges
from swarmlet.client import quote_segment

Json = Any


@click.command(
    epilog=example(
        "swarmlet stack deploy -c shop.yml shop",
        "swarmlet stack deploy -c shop.yml --diff shop",
        "swarmlet stack deploy -c - --prune shop < shop.yml",
    )
)
@click.option(
    "-c", "--compose-file", "files", multiple=True, required=True, metavar="FILE", type=FILE,
    help="Stack file, or - for stdin. Several files are merged.",
)  # fmt: skip
@click.option(
    "--prune", is_flag=True, help="Remove services of the stack that are not in the file any more."
)
@click.option("--dry-run", is_flag=True, help="Show what would be done, and change nothing.")
@click.option("--diff", is_flag=True, help="Like --dry-run, with each field that would change.")
@click.option(
    "--with-registry-auth", "auth", is_flag=True, help="Send your registry login to the nodes."
)
@click.option(
    "--resolve-image", "when", type=click.Choice(["always", "changed", "never"]),
    default="always", show_default=True, help="When to ask a registry for the digest of an image.",
)  # fmt: skip
@ENV_FILE
@PROFILE
@DETACH
@HUSH
@click.option(
    "--timeout",
    default="10m",
    show_default=True,
    metavar="TIME",
    help="Stop waiting after this time.",
)
@click.argument("name", type=STACK)
@pass_app
def deploy(app: App, /, files: tuple[str, ...], name: str, timeout: str, **how: Json) -> None:
    """Create or update the stack NAME from stack files, and wait until it runs.

    Services that others depend on start first; the command waits for them even with --detach.
    """
    limit = parse_timeout(timeout)
    start = app.monotonic()
    dry = how["dry_run"] or how["diff"]
    sources = StackInputs(files, how["env_files"], how["profiles"])
    loaded = load_stack(app, sources, name, after="nothing was deployed.", deploys=True)
    stack = loaded.stack
    existing = {s["Spec"]["Name"]: s for s in list_stack_services(app, name)}
    ports = stack_ports.port_holders(app, stack.services, existing, prune=how["prune"])
    specs = drop_forbidden_privileges(app, _prepare_specs(app, loaded, name, dry=dry))
    desired = stack_rollout.desired_services(
        app, specs, existing, when=how["when"], auth=how["auth"]
    )
    obsolete = {
        service_name: existing[service_name]
        for service_name in sorted(existing.keys() - desired.keys())
    }
    if dry:
        stack_rollout.print_plan(app, desired, fields=how["diff"])
        for service_name in obsolete if how["prune"] else ():
            app.out(f"service {service_name}  would be removed")
        return
    first = {
        service_name: obsolete.pop(service_name)
        for service_name in set(chain(*ports.values())) & obsolete.keys()
    }
    _leave(app, first, prune=True)
    after = stack_ports.with_port_dependencies(stack.after, ports)
    rollout = stack_rollout.Rollout(app, name, desired, after, limit)
    ids = rollout.run()
    _leave(app, obsolete, prune=how["prune"])
    if how["detach"]:
        app.note(f"follow it with: swarmlet stack ps {name}")
        return
    wait_unless_detached(
        app,
        ids,
        detach=False,
        timeout=rollout.remaining,
        follow=f"swarmlet stack ps {name}",
        unchanged=rollout.unchanged,
    )
    services = list_stack_services(app, name)
    stack_files.prune_files(app, name, services)
    count = f"{len(ids)} service{'s' if len(ids) != 1 else ''}"
    app.note(f"{name}: {count} converged in {app.monotonic() - start:.0f} s")
    for line in stack_ports.describe_published_ports(services):
        app.note(line)


def _prepare_specs(app: App, loaded: LoadedStack, name: str, *, dry: bool) -> list[Json]:
    """The specs of a stack's services, having made what they need, unless it is a ``dry`` run."""
    stack = loaded.stack
    desired = stack_data.desired_files(stack.files, loaded.data)
    networks, files = stack_externals.resolve_externals(app, stack.networks, desired)
    files |= stack_files.ensure_files(app, desired, dry=dry)
    networks |= stack_networks.ensure_networks(app, name, stack.networks, dry=dry)
    return stack_networks.with_network_ids(
        stack_files.with_file_references(stack.services, files), networks
    )


def _leave(app: App, obsolete: Mapping[str, Json], *, prune: bool) -> None:
    """Remove services that are not in the files any more, or name them."""
    for name, service in obsolete.items():
        if prune:
            if stack_sharing.remove_if_present(
                app.client, f"/services/{quote_segment(service['ID'])}"
            ):
                app.note(f"service {name}  removed")
        else:
            app.note(f"service {name}  is not in the file; --prune would remove it")
