"""``stack deploy``: check what a stack needs, create or update its services, and wait for them."""

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from graphlib import CycleError

import click
from click.core import ParameterSource

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services
from swarmlet.cli.common.api_objects import ApiObject, ApiService, EditableService, decode
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.older_managers import has_older_manager
from swarmlet.cli.common.options import DETACH, ENV_FILE, HUSH, PROFILE, STACK
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import InvalidSpec, NoSuchObject
from swarmlet.cli.https.route import print_urls
from swarmlet.cli.https.stack_checks import plan_routes
from swarmlet.cli.service import registry
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.wait import in_release, print_results
from swarmlet.cli.stacks import (
    access,
    changes,
    compose_projects,
    config,
    idempotent,
    meaning,
    renames,
    secrets,
)
from swarmlet.cli.stacks import networks as stack_networks
from swarmlet.cli.stacks import rollout as stack_rollout
from swarmlet.cli.stacks.build import build_images
from swarmlet.cli.stacks.commands import editable_services, list_stack_services
from swarmlet.cli.stacks.config import LoadedStack, StackInputs, load_stack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.deployment import RecordedDeployment
from swarmlet.cli.stacks.image_volumes import with_image_volumes
from swarmlet.cli.stacks.images import resolve_images
from swarmlet.cli.stacks.patience import Patience, warn_of_unfinished
from swarmlet.cli.stacks.reruns import with_reruns
from swarmlet.cli.stacks.treatments import Treatment, treated_services, unsent_route_secrets
from swarmlet.client.api import quote_segment
from swarmlet.display.ports import port_ranges
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model import host_access, sidecars
from swarmlet.model.json_types import Json
from swarmlet.model.network_policies.groups import had_closed_host, host_problem
from swarmlet.model.network_policies.labels import HOST
from swarmlet.model.publish_addresses import ADDRESS
from swarmlet.model.specs import PortConfig, ServiceSpec
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.model.volumes import places
from swarmlet.stack.dependencies import Dependency, deployment_stages
from swarmlet.stack.references import FileObjectKind
from swarmlet.stack.resources import StackNetwork


@click.command(
    epilog=example(
        "swarmlet stack deploy -c shop.yml shop",
        "swarmlet stack deploy -c compose.yml --as-compose shop",
        "swarmlet stack deploy -c shop.yml --diff shop",
        "swarmlet stack deploy -c shop.yml --atomic shop",
        "swarmlet stack deploy -c shop.yml --env-file staging.env staging",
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
@config.SEND
@config.NO_SEND
@click.option(
    "--atomic/--no-atomic", default=None,
    help="Take all services back if one fails. Default: x-swarmlet.atomic of the file.",
)  # fmt: skip
@click.option(
    "--as-compose/--no-as-compose", default=None,
    help="Give the files the meaning that Docker Compose gives them. Default: as last time.",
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

    Each image is the newest of its tag; --diff shows which would change. The same file under
    another NAME is a separate stack, such as for staging.
    """
    source = click.get_current_context().get_parameter_source("timeout")
    options = DeployOptions(
        prune=how["prune"],
        atomic=how["atomic"],
        dry=how["dry_run"] or how["diff"],
        diff=how["diff"],
        auth=how["auth"],
        resolve=how["when"],
        detach=how["detach"],
        timeout=parse_timeout(timeout),
        is_default_timeout=source is ParameterSource.DEFAULT,
    )
    sources = StackInputs(files, how["env_files"], how["profiles"], how["build"], how["as_compose"])
    sources = sources._replace(send=how["send"], no_send=how["no_send"])
    loaded, existing = load_with_services(app, sources, name)
    deploy_stack(app, loaded, name, existing, options)


def deploy_stack(
    app: App,
    loaded: LoadedStack,
    name: str,
    existing: Mapping[str, EditableService],
    options: DeployOptions,
) -> dict[str, changes.DesiredService]:
    """Deploy a loaded stack over its ``existing`` services, and return what was asked of each."""
    start = app.monotonic()
    stack = loaded.stack
    prune = options.prune
    confined = access.check_stack(app, loaded, name, prune=prune)
    _require_workable(app, loaded, existing)
    services.require_startable(app, _to_run(loaded, existing, options))
    if loaded.as_compose and not (existing or options.imported):
        compose_projects.require_no_begun_import(app, name)
    images = resolve_images(app, loaded, name, existing, options)
    if built := build_images(app, loaded, name, dry=options.dry):
        existing = editable_services(app, name)  # a build takes minutes
    existing = {key: service for key, service in existing.items() if key not in options.spared}
    planned = changes.desired_services(
        stack.services, existing, built, images.answers, images.logins
    )
    loaded = with_image_volumes(app, loaded, name, planned, options)
    stack = loaded.stack
    in_file = {spec.name: spec for spec in decode(stack.services, list[ServiceSpec])}
    current = {key: service.details.spec for key, service in existing.items()}
    compose_projects.require_harmless(app, in_file, current, imported=options.imported)
    # Else a restart would be refused for a port or a route of the file that it does not apply.
    kept = {key for key, treatment in options.treatments.items() if treatment.keeps_settings}
    to_be = {key: current.get(key, spec) if key in kept else spec for key, spec in in_file.items()}
    moves = plan_routes(app, name, to_be, current, prune=prune)
    ports = moves.with_holders(port_holders(app, to_be, current, prune=prune))
    former_writers = renames.former_writers(in_file, current, prune=prune)
    specs = drop_forbidden_privileges(app, _prepare_specs(app, loaded, name, dry=options.dry))
    specs = access.with_confined_fields(specs, confined)
    asked = changes.desired_services(specs, existing, built, images.answers, images.logins)
    desired = with_reruns(app, treated_services(asked, options.treatments), stack.after)
    for text in unsent_route_secrets(asked, options.treatments):
        app.warn(text)
    changes.require_platforms(app, desired, detach=options.detach)
    obsolete = {
        service_name: existing[service_name]
        for service_name in sorted(existing.keys() - desired.keys())
    }
    changes.check_changes(app, desired)
    warn_of_loosened_guards(
        app,
        [spec for key, spec in current.items() if prune or key in desired],
        [change.spec for change in desired.values()],
        when="after this deployment, ",
    )
    if options.dry:
        changes.print_plan(app, desired, fields=options.diff)
        if prune:
            for service_name in obsolete:
                app.out(f"service {service_name}  would be removed")
        return asked
    # An obsolete service must give up its port or its volume before another one can have it.
    in_the_way = sorted(former_writers.union(*ports.values()) & obsolete.keys())
    first = {service_name: obsolete.pop(service_name) for service_name in in_the_way}
    atomic = stack.atomic if options.atomic is None else options.atomic
    record = RecordedDeployment(app, name, atomic=atomic)
    last: dict[str, EditableService] = {}
    if atomic and prune:
        # A service that a rollback creates again may not find its data, so it is removed last.
        last = obsolete
        obsolete = {}
    if options.is_always_recorded or any(change.needs_write for change in desired.values()):
        to_run = [key for key, change in desired.items() if not change.is_idle]
        record.begin(to_run, [*last], options.timeout)
    rollout = stack_rollout.Rollout(
        app,
        record,
        moves.ordered(desired),
        with_port_dependencies(stack.after, ports),
        options.timeout,
        is_default_timeout=options.is_default_timeout,
    )
    with record.explaining_failure(is_default_timeout=options.is_default_timeout):
        _remove_obsolete(app, record, first, prune=True)
        ids = rollout.run()
        _remove_obsolete(app, record, obsolete, prune=prune)
        record.mark_sent()
        if options.detach:
            if len(ids) == len(desired):  # else the caller goes on with an idle service
                app.note(f"follow it with: swarmlet stack ps {name}")
            _name_unchecked(app, images.unchecked)
            return asked
        statuses, unfinished = _wait(app, rollout, ids, name, options.patience)
        print_results(app, [status for status in statuses if status not in unfinished])
        releasing = in_release(statuses)
        # After a shorter wait, the cluster decides alone whether the deployment has succeeded.
        if not releasing and options.patience is None:
            _remove_obsolete(app, record, last, prune=True)
            record.mark_succeeded()
    registry.wait_for_copies(app, {"stack": name}, rollout.time_left)
    _conclude(app, name, statuses, unfinished, seconds=app.monotonic() - start)
    _name_unchecked(app, images.unchecked)
    return asked


def _wait(
    app: App, rollout: stack_rollout.Rollout, ids: list[str], name: str, seconds: float | None
) -> tuple[list[ServiceProgress], list[ServiceProgress]]:
    """Wait for services. Returns all, and those that a patience of ``seconds`` has given up on."""
    follow = f"swarmlet stack ps {name}"
    if seconds is None:
        return rollout.wait(ids, follow=follow), []
    patience = Patience(app, seconds)
    statuses = patience.wait(rollout, ids, follow=follow)
    return statuses, [status for status in statuses if not patience.has_settled(status)]


def load_with_services(
    app: App, sources: StackInputs, name: str
) -> tuple[LoadedStack, dict[str, EditableService]]:
    """Load the files, and the stack's services, which remember how the files are read."""
    load = partial(load_stack, app, name=name, after="nothing was deployed.", deploys=True)
    try:
        existing = editable_services(app, name)
    except SwarmletError:
        load(sources)  # the mistakes of a file are reported even without a cluster
        raise
    return load(sources._replace(existing=existing)), existing


def _require_workable(
    app: App, loaded: LoadedStack, existing: Mapping[str, EditableService]
) -> None:
    """Refuse what the meaning of the files dooms, before anything is built or created."""
    desired = {spec.name: spec for spec in decode(loaded.stack.services, list[ServiceSpec])}
    current = {name: service.details.spec for name, service in existing.items()}
    meaning.require_same_data(app, desired, current)
    _require_backup_places(app, desired, current)
    _require_closed_groups(app, desired, current)
    if loaded.as_compose:
        require_privileges(app, loaded.stack.services)
    else:
        meaning.require_passable_checks(desired, current)
        meaning.require_mounted_paths(app, loaded.local_paths, desired, current)


def _to_run(
    loaded: LoadedStack, existing: Mapping[str, EditableService], options: DeployOptions
) -> Iterator[ApiService]:
    """The existing services that run after a deployment."""
    for spec in decode(loaded.stack.services, list[ServiceSpec]):
        if spec.name in existing and options.treatments.get(spec.name) is not Treatment.IDLE:
            yield existing[spec.name].details


def _require_backup_places(
    app: App, desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec]
) -> None:
    """The cluster refuses such a service too, but only after others have been changed."""
    for name, spec in desired.items():
        place = volume_labels.new_place(spec, current.get(name))
        if place and not places.can_have_backups(place):
            label = volume_labels.REPOSITORY.name
            raise InvalidSpec(f"service {name}: label {label}: {places.flaw_of(place)}")
    for name, spec in desired.items():
        if reason := volume_labels.missing_place(spec, current.get(name)):
            try:
                backups = app.client.find("/swarmlet/cluster-backups") or {}
            except SwarmletError:
                return  # a deployer may not ask, and has passed the check of its stack
            if backups.get("Place"):
                return
            raise InvalidSpec(f"service {name}: {reason}", advice=volume_labels.GIVE_PLACE)


def _require_closed_groups(
    app: App, desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec]
) -> None:
    """Refuse a new ``policy.host: closed`` on a sidecar whose main service leaves the host open.

    The cluster cannot check this, because a deployment sends the main service after its sidecars.
    """
    specs = {**current, **desired}
    for name, spec in desired.items():
        main = specs.get(sidecars.main_name(spec))
        if main and (reason := host_problem(spec.labels, main.labels)):
            message = f"{HOST.name} of {name} has no effect: {reason}"
            if not had_closed_host(spec, current.get(name)):
                raise InvalidSpec(message, why="nothing was deployed")
            app.warn(message)


def _name_unchecked(app: App, images: Sequence[str]) -> None:
    """End with the images that may be outdated: a pipeline's log often shows only its last line."""
    if images:
        app.note(f"not checked for a newer image: {', '.join(images)}")


def _conclude(
    app: App,
    name: str,
    statuses: Sequence[ServiceProgress],
    unfinished: Sequence[ServiceProgress],
    *,
    seconds: float,
) -> None:
    """Remove unused versions of secrets and configs, and print the result of the deployment."""
    deployed = decode(list_stack_services(app, name), list[ApiService])
    secrets.prune_files(app, name, deployed)
    if unfinished:
        warn_of_unfinished(app, unfinished)
    elif releasing := in_release(statuses):
        app.note(f"{name}: waits for the promotion of {', '.join(releasing)}")
    else:
        app.note(f"{name}: {count_of(len(statuses), 'service')} converged in {seconds:.0f} s")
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
    if not dry:
        secrets.drop_older_memory(app, name, desired)
    networks |= stack_networks.ensure_networks(app, name, stack.networks, dry=dry)
    specs = stack.services
    if stack.labels_before_ipv6 and has_older_manager(app, name):
        specs = [_without_ipv6_address(app, spec, stack.labels_before_ipv6) for spec in specs]
    return stack_networks.with_network_ids(secrets.with_file_references(specs, files), networks)


def _without_ipv6_address(app: App, spec: Json, older: Mapping[str, dict[str, str]]) -> Json:
    name = decode(spec, ServiceSpec).name
    if (labels := older.get(name)) is None:
        return spec
    app.warn(
        f"service {name} is published at {labels.get(ADDRESS.name, 'every IPv4 address')}"
        ": a manager with an older release of swarmlet cannot publish ports at an IPv6 address; "
        "upgrade all managers, then deploy again"
    )
    return spec | {"Labels": labels}


def _remove_obsolete(
    app: App, record: RecordedDeployment, obsolete: Mapping[str, EditableService], *, prune: bool
) -> None:
    """Remove the services that the files no longer have, or without ``prune`` list them."""
    for name, service in obsolete.items():
        path = f"/services/{quote_segment(service.details.id)}"
        if not prune:
            app.note(f"service {name}  is not in the file; --prune would remove it")
        elif idempotent.remove_if_present(app.client, path, record.query):
            app.note(f"service {name}  removed")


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
                ids[network.name] = decode(existing, stack_networks.ApiNetwork).id
            else:
                missing[f"network {network.name}"] = f"swarmlet network create {network.name}"
    references: dict[tuple[FileObjectKind, str], Json] = {}
    for file in files:
        if file.body is None:
            if existing := app.client.find(f"{file.kind.path}/{quote_segment(file.name)}"):
                file_id = decode(existing, ApiObject).id
                references[file.kind, file.stack_key] = file.reference(file_id)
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
    if not any(map(_privileged_labels, specs)) or _allows_privileges(app):
        return list(specs)
    permitted_specs = copy.deepcopy(list(specs))
    for spec in permitted_specs:
        labels = _privileged_labels(spec)
        for label in labels:
            del spec["TaskTemplate"]["ContainerSpec"]["Labels"][label]
        if labels:
            requested = _without_prefixes(labels)
            app.warn(
                f"service {decode(spec, ServiceSpec).name} runs without {requested}, as in Docker "
                "Swarm; swarmlet update --allow-privileged allows it"
            )
    return permitted_specs


def require_privileges(app: App, specs: Sequence[Json]) -> None:
    """Raise FailedPrecondition for forbidden privileges: under Compose, a service has them."""
    asking = [
        f"service {spec['Name']} needs {_without_prefixes(labels)}"
        for spec in specs
        if (labels := _privileged_labels(spec))
    ]
    if asking and not _allows_privileges(app):
        raise FailedPrecondition(
            f"{'; '.join(asking)}, which this cluster does not allow; nothing was deployed",
            advice="swarmlet update --allow-privileged",
        )


def _without_prefixes(labels: Sequence[str]) -> str:
    return ", ".join(label.removeprefix("swarmlet.") for label in labels)


def _privileged_labels(spec: Json) -> list[str]:
    container = decode(spec, ServiceSpec).task_template.container
    return host_access.parse_host_access(container.labels).privileged_labels


def _allows_privileges(app: App) -> bool:
    spec = (app.swarm_info().get("Cluster") or {}).get("Spec") or {}
    return host_access.is_allowed(spec.get("Labels") or {})


# --- ports that change their service ------------------------------------------------------------

ProtocolPort = tuple[str, int]


def port_holders(
    app: App, desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec], *, prune: bool
) -> dict[str, list[str]]:
    """Map each service to the services of its stack that still publish a port that it needs.

    The specs are those of the file and of the stack's services, by name. Raises InvalidSpec if a
    port would stay taken.
    """
    if not any(_gets_new_port(spec, current.get(name)) for name, spec in desired.items()):
        return {}  # the usual case, which needs no list of all services
    previous_owners: dict[str, list[str]] = {}
    conflicts = []
    for name, (protocol, number), owner in _taken_ports(desired, services.list_services(app)):
        will_free_it = owner in desired or (prune and owner in current)
        if will_free_it:
            previous_owners.setdefault(name, []).append(owner)
        else:
            hint = ", which --prune would remove" if owner in current else ""
            conflicts.append(f"port {number}/{protocol} of {name} is taken by {owner}{hint}")
    if conflicts:
        raise InvalidSpec(
            "; ".join(conflicts),
            why="nothing was deployed",
            advice="publish another port, or remove it from the other service first",
        )
    return previous_owners


def _gets_new_port(spec: ServiceSpec, before: ServiceSpec | None) -> bool:
    old_modes = dict(_published_ports(before.ports)) if before else {}
    return not dict(_published_ports(spec.ports)).items() <= old_modes.items()


def _taken_ports(
    desired: Mapping[str, ServiceSpec], deployed: Sequence[ApiService]
) -> Iterator[tuple[str, ProtocolPort, str]]:
    """Yield a service's name, a port that it needs, and the other service that publishes it."""
    owners: dict[ProtocolPort, list[tuple[str, str]]] = {}
    for service in deployed:
        for port, mode in _published_ports(service.ports):
            owners.setdefault(port, []).append((service.spec.name, mode))
    for name, spec in desired.items():
        for port, mode in dict(_published_ports(spec.ports)).items():
            for owner, owner_mode in owners.get(port, ()):
                # Two services can have the same host port: their tasks get different nodes.
                can_share = mode == owner_mode == "host"
                if owner != name and not can_share:
                    yield name, port, owner


def describe_published_ports(deployed: Sequence[ApiService]) -> Iterator[str]:
    """Yield a line with ports and addresses for each service that publishes in ingress mode."""
    for service in deployed:
        groups = services.ports_by_address(service.spec.labels, service.endpoint.ports)
        for addresses, group in groups.items():
            runs = [run for run in port_ranges(group) if run.first and not run.is_host_mode]
            if not runs:
                continue
            noun = "ports" if len(runs) > 1 or runs[0].first < runs[0].last else "port"
            ports = ", ".join(run.published + run.suffix for run in runs)
            where = " and ".join(addresses) or "every node"
            yield f"{service.spec.name} is published on {noun} {ports} of {where}"


def _published_ports(ports: Iterable[PortConfig]) -> Iterator[tuple[ProtocolPort, str]]:
    """Yield each port that has a published number, with its publish mode."""
    for port in ports:
        if port.published_port:
            yield port.key, port.publish_mode or "ingress"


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
