"""``stack deploy``: check what a stack needs, create or update its services, and wait for them."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from graphlib import CycleError
from itertools import chain

import click
from click.core import ParameterSource

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services
from swarmlet.cli.common.api_objects import ApiService, decode
from swarmlet.cli.common.older_managers import has_older_manager
from swarmlet.cli.common.options import DETACH, ENV_FILE, HUSH, PROFILE, STACK
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import InvalidSpec, NoSuchObject
from swarmlet.cli.https.route import print_urls
from swarmlet.cli.https.stack_checks import plan_routes
from swarmlet.cli.service.wait import in_release, print_results
from swarmlet.cli.stacks import access, changes, config, idempotent, secrets
from swarmlet.cli.stacks import networks as stack_networks
from swarmlet.cli.stacks import rollout as stack_rollout
from swarmlet.cli.stacks.build import build_images
from swarmlet.cli.stacks.commands import list_stack_services
from swarmlet.cli.stacks.config import LoadedStack, StackInputs, load_stack
from swarmlet.cli.stacks.deployment import RecordedDeployment
from swarmlet.client.api import quote_segment
from swarmlet.display.ports import port_ranges
from swarmlet.model import host_access
from swarmlet.model.json_types import Json
from swarmlet.model.publish_addresses import ADDRESS
from swarmlet.stack.dependencies import Dependency, deployment_stages
from swarmlet.stack.references import FileObjectKind
from swarmlet.stack.resources import StackNetwork


@click.command(
    epilog=example(
        "swarmlet stack deploy -c shop.yml shop",
        "swarmlet stack deploy -c shop.yml --diff shop",
        "swarmlet stack deploy -c shop.yml --atomic shop",
        "swarmlet stack deploy -c - --prune shop < shop.yml",
    )
)
@config.STACK_FILES
@click.option(
    "--prune", is_flag=True, help="Remove services of the stack that are not in the file any more."
)
@click.option(
    "--build",
    is_flag=True,
    help="Build the images of services with build:, and push them to the cluster.",
)
@click.option(
    "--atomic/--no-atomic", default=None,
    help="Take all services back if one fails. Default: x-swarmlet.atomic of the file.",
)  # fmt: skip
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
    start, source = app.monotonic(), click.get_current_context().get_parameter_source("timeout")
    is_default_timeout = source is ParameterSource.DEFAULT
    dry = how["dry_run"] or how["diff"]
    sources = StackInputs(files, how["env_files"], how["profiles"], how["build"])
    loaded = load_stack(app, sources, name, after="nothing was deployed.", deploys=True)
    stack, confined = loaded.stack, access.check_stack(app, loaded, name, prune=how["prune"])
    built = build_images(app, loaded, dry=dry)
    existing = {s["Spec"]["Name"]: s for s in list_stack_services(app, name)}
    moves = plan_routes(app, name, stack.services, existing, prune=how["prune"])
    ports = moves.with_holders(port_holders(app, stack.services, existing, prune=how["prune"]))
    specs = drop_forbidden_privileges(app, _prepare_specs(app, loaded, name, dry=dry))
    desired = changes.desired_services(
        app,
        access.with_confined_fields(specs, confined),
        existing,
        built,
        when=how["when"],
        auth=how["auth"],
    )
    changes.require_platforms(app, desired, detach=how["detach"])
    obsolete = {
        service_name: existing[service_name]
        for service_name in sorted(existing.keys() - desired.keys())
    }
    changes.check_changes(app, desired)
    if dry:
        changes.print_plan(app, desired, fields=how["diff"])
        for service_name in obsolete if how["prune"] else ():
            app.out(f"service {service_name}  would be removed")
        return
    port_owners = sorted(set(chain(*ports.values())) & obsolete.keys())
    first = {service_name: obsolete.pop(service_name) for service_name in port_owners}
    atomic = stack.atomic if how["atomic"] is None else how["atomic"]
    record = RecordedDeployment(app, name, atomic=atomic)
    # A service that is created again may not find its data, so an atomic deployment prunes last.
    last, obsolete = (obsolete, {}) if atomic and how["prune"] else ({}, obsolete)
    record.begin([*desired], [*last], limit)
    rollout = stack_rollout.Rollout(
        app,
        record,
        moves.ordered(desired),
        with_port_dependencies(stack.after, ports),
        limit,
        is_default_timeout=is_default_timeout,
    )
    with record.explaining_failure(is_default_timeout=is_default_timeout):
        _remove_obsolete(app, record, first, prune=True)
        ids = rollout.run()
        _remove_obsolete(app, record, obsolete, prune=how["prune"])
        record.mark_sent()
        if how["detach"]:
            app.note(f"follow it with: swarmlet stack ps {name}")
            return
        statuses = rollout.wait(ids, follow=f"swarmlet stack ps {name}")
        print_results(app, statuses)
        if not (releasing := in_release(statuses)):
            _remove_obsolete(app, record, last, prune=True)
            record.mark_succeeded()
    _conclude(app, name, len(ids), releasing, seconds=app.monotonic() - start)


def _conclude(app: App, name: str, count: int, releasing: Sequence[str], *, seconds: float) -> None:
    """Remove unused versions of secrets and configs, and print the result of the deployment."""
    deployed = decode(list_stack_services(app, name), list[ApiService])
    secrets.prune_files(app, name, deployed)
    if releasing:
        app.note(f"{name}: waits for the promotion of {', '.join(releasing)}")
    else:
        app.note(f"{name}: {count_of(count, 'service')} converged in {seconds:.0f} s")
    for line in describe_published_ports(deployed):
        app.note(line)
    if any(service.endpoint.routes for service in deployed):
        print_urls(app, stack=name)


def _prepare_specs(app: App, loaded: LoadedStack, name: str, *, dry: bool) -> list[Json]:
    """Create missing networks, secrets and configs unless ``dry``; return specs that use them."""
    stack = loaded.stack
    desired = config.desired_files(stack.files, loaded.data)
    networks, files = resolve_externals(app, stack.networks, desired)
    files |= secrets.ensure_files(app, desired, dry=dry)
    networks |= stack_networks.ensure_networks(app, name, stack.networks, dry=dry)
    specs = stack.services
    if stack.labels_before_ipv6 and has_older_manager(app, name):
        specs = [_without_ipv6_address(app, spec, stack.labels_before_ipv6) for spec in specs]
    return stack_networks.with_network_ids(secrets.with_file_references(specs, files), networks)


def _without_ipv6_address(app: App, spec: Json, older: Mapping[str, dict[str, str]]) -> Json:
    if (labels := older.get(spec["Name"])) is None:
        return spec
    app.warn(
        f"service {spec['Name']} is published at {labels.get(ADDRESS.name, 'every IPv4 address')}"
        ": a manager with an older release of swarmlet cannot publish ports at an IPv6 address; "
        "upgrade all managers, then deploy again"
    )
    return spec | {"Labels": labels}


def _remove_obsolete(
    app: App, record: RecordedDeployment, obsolete: Mapping[str, Json], *, prune: bool
) -> None:
    """Remove the services that the files no longer have, or without ``prune`` list them."""
    for name, service in obsolete.items():
        if prune:
            if idempotent.remove_if_present(
                app.client, f"/services/{quote_segment(service['ID'])}", record.query
            ):
                app.note(f"service {name}  removed")
        else:
            app.note(f"service {name}  is not in the file; --prune would remove it")


# --- external objects ---------------------------------------------------------------------------


def resolve_externals(
    app: App,
    networks: Sequence[StackNetwork],
    files: Sequence[secrets.DesiredFile],
) -> tuple[dict[str, str], dict[tuple[FileObjectKind, str], Json]]:
    """Look up a stack's external objects: network IDs, and references to secrets and configs.

    Raises NoSuchObject, which names all that are missing.
    """
    missing: dict[str, str] = {}  # the command that creates each missing object
    ids: dict[str, str] = {}
    for network in networks:
        if network.body is None:
            path = f"/networks/{quote_segment(network.name)}"
            if existing := app.client.find(path, {"scope": "swarm"}):
                ids[network.name] = str(existing["Id"])
            else:
                missing[f"network {network.name}"] = f"swarmlet network create {network.name}"
    references: dict[tuple[FileObjectKind, str], Json] = {}
    for file in files:
        if file.body is None:
            if existing := app.client.find(f"{file.kind.path}/{quote_segment(file.name)}"):
                references[file.kind, file.stack_key] = file.reference(existing["ID"])
            else:
                noun = file.kind.noun
                missing[f"{noun} {file.name}"] = f"swarmlet {noun} create {file.name} FILE"
    if missing:
        verb = "does" if len(missing) == 1 else "do"
        raise NoSuchObject(
            f"{', '.join(missing)} {verb} not exist, nothing was deployed",
            why="the stack file declares this as external, so swarmlet does not create it",
            advice=", ".join(missing.values()),
        )
    return ids, references


# --- privileges ---------------------------------------------------------------------------------


def drop_forbidden_privileges(app: App, specs: Sequence[Json]) -> list[Json]:
    """Remove the privileges that the cluster does not allow from specs, with a warning.

    Swarm ignores ``privileged``, ``devices`` and the like, so many stack files have them and work
    without. Privileges in a service's own labels are meant for swarmlet: they stay, and are
    refused.
    """
    privileged = {spec["Name"]: _privileged_labels(spec) for spec in specs}
    if not any(privileged.values()) or _allows_privileges(app):
        return list(specs)
    permitted_specs = copy.deepcopy(list(specs))
    for spec in permitted_specs:
        for label in privileged[spec["Name"]]:
            del spec["TaskTemplate"]["ContainerSpec"]["Labels"][label]
        if privileged[spec["Name"]]:
            requested = ", ".join(
                label.removeprefix("swarmlet.") for label in privileged[spec["Name"]]
            )
            app.warn(
                f"service {spec['Name']} runs without {requested}, as in Docker Swarm; "
                "swarmlet update --allow-privileged allows it"
            )
    return permitted_specs


def _privileged_labels(spec: Json) -> list[str]:
    return host_access.parse_host_access(
        spec["TaskTemplate"]["ContainerSpec"]["Labels"]
    ).privileged_labels


def _allows_privileges(app: App) -> bool:
    spec = (app.swarm_info().get("Cluster") or {}).get("Spec") or {}
    return host_access.is_allowed(spec.get("Labels") or {})


# --- ports that change their service ------------------------------------------------------------

ProtocolPort = tuple[str, int]


def port_holders(
    app: App, specs: Sequence[Json], existing: Mapping[str, Json], *, prune: bool
) -> dict[str, list[str]]:
    """Map each service to the services of its stack that still publish a port that it needs.

    ``existing`` has the stack's services by name. Raises InvalidSpec if a port would stay taken.
    """
    desired = {spec["Name"]: dict(_published_ports(spec.get("EndpointSpec"))) for spec in specs}
    current = {
        name: dict(_published_ports(service["Spec"].get("EndpointSpec")))
        for name, service in existing.items()
    }
    if all(ports.items() <= current.get(name, {}).items() for name, ports in desired.items()):
        return {}  # the usual case: no service gets a new port
    owners: dict[ProtocolPort, list[tuple[str, str]]] = {}
    for other in services.fetch_services(app):
        for port, mode in _published_ports(
            other.get("Endpoint") or other["Spec"].get("EndpointSpec")
        ):
            owners.setdefault(port, []).append((other["Spec"]["Name"], mode))
    previous_owners: dict[str, list[str]] = {}
    conflicts = []
    for name, ports in desired.items():
        for port, mode in ports.items():
            for other, other_mode in owners.get(port, ()):
                if other == name or mode == other_mode == "host":
                    continue
                if other in desired or (prune and other in existing):
                    previous_owners.setdefault(name, []).append(other)
                else:
                    hint = ", which --prune would remove" if other in existing else ""
                    conflicts.append(
                        f"port {port[1]}/{port[0]} of {name} is taken by {other}{hint}"
                    )
    if conflicts:
        raise InvalidSpec(
            "; ".join(conflicts),
            why="nothing was deployed",
            advice="publish another port, or remove it from the other service first",
        )
    return previous_owners


def describe_published_ports(deployed: Sequence[ApiService]) -> Iterator[str]:
    """Yield a line with ports and addresses for each service that publishes in ingress mode."""
    for service in deployed:
        runs = [
            run for run in port_ranges(service.endpoint.ports) if run.first and not run.is_host_mode
        ]
        if runs:
            noun = "ports" if len(runs) > 1 or runs[0].first < runs[0].last else "port"
            ports = ", ".join(run.published + run.suffix for run in runs)
            where = " and ".join(services.limited_addresses(service)) or "every node"
            yield f"{service.spec.name} is published on {noun} {ports} of {where}"


def _published_ports(endpoint: Json) -> Iterator[tuple[ProtocolPort, str]]:
    """Yield each published port with its publish mode."""
    for port in (endpoint or {}).get("Ports") or ():
        if number := port.get("PublishedPort"):
            yield (port.get("Protocol") or "tcp", number), port.get("PublishMode") or "ingress"


def with_port_dependencies(
    after: Mapping[str, Sequence[Dependency]], previous_owners: Mapping[str, Sequence[str]]
) -> Mapping[str, Sequence[Dependency]]:
    """Add dependencies so that a service is deployed after those that free its ports."""
    names = after.keys() | previous_owners.keys()
    combined = {
        name: (
            *after.get(name, ()),
            *(Dependency(owner, required=False) for owner in previous_owners.get(name, ())),
        )
        for name in names
    }
    needed = {dependency.service for waits in combined.values() for dependency in waits}
    try:
        deployment_stages([*combined, *needed], combined)
    except CycleError:
        return after
    return combined
