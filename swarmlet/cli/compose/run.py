"""``compose run``: a one-off of a service as its file is now, after its dependencies."""

from collections.abc import Sequence
from typing import Final, Unpack

import click
from msgspec.structs import replace

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.common.options import FILE, HUSH
from swarmlet.cli.compose import deploying, one_offs, run_mounts
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.inside import ComposeCommandOptions, command_options, parse_command
from swarmlet.cli.compose.options import SHORT_NAME, ignored, refused
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import NoSuchObject, UnsupportedCommand
from swarmlet.cli.service import registry
from swarmlet.cli.stacks.config import NO_SEND, SEND, LoadedStack, report_stack_errors
from swarmlet.cli.stacks.deploy import ACCEPT_INPUTS
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.cli.task.run import ENTRYPOINT, WRITE_VOLUMES, parse_entrypoint, run_one_off
from swarmlet.client.typed import decode
from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.one_offs import Detachment, OneOffRequest
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.specs import ContainerSpec, ServiceSpec
from swarmlet.model.stack_planning.updates import preserve_unmanaged_fields
from swarmlet.model.stack_plans import Goal
from swarmlet.stack.compose.outline import with_dependencies
from swarmlet.stack.problems import Diagnostics, StackError
from swarmlet.stack.variables import load_environment

_OTHER_PORTS: Final = "write the port below ports:, and add --service-ports"
_NO_NAMES: Final = "start the service, which has these names: swarmlet compose up -d SERVICE"


class _RunOptions(ComposeCommandOptions):
    entrypoint: str | None
    mounts: tuple[str, ...]
    env_from_file: tuple[str, ...]
    cap_add: tuple[str, ...]
    cap_drop: tuple[str, ...]
    write_volumes: bool
    detach: bool
    name: str
    rm: bool
    service_ports: bool
    no_deps: bool
    build: bool
    pull: str
    auth: bool
    remove_orphans: bool
    accept_inputs: bool
    send: tuple[str, ...]
    no_send: tuple[str, ...]


@click.command(
    context_settings={"allow_interspersed_args": False},
    epilog=example(
        "swarmlet compose run --rm web ./manage.py migrate",
        "swarmlet compose run --rm -T --no-deps web tar -c /data > data.tar",
        "swarmlet compose run --rm -v ./backup:/backup web tar -czf /backup/data.tgz /data",
    ),
)
@command_options
@ENTRYPOINT
@click.option(
    "-v", "--volume", "--volumes", "mounts", multiple=True, metavar="SOURCE:PATH[:ro]",
    help="Mount a volume of the project, or copy a local path into the container and copy the "
    "changes back.",
)  # fmt: skip
@click.option(
    "--env-from-file", multiple=True, metavar="FILE", type=FILE, help="File with variables."
)
@click.option("--cap-add", multiple=True, metavar="NAME", help="Add a Linux capability.")
@click.option("--cap-drop", multiple=True, metavar="NAME", help="Drop a Linux capability.")
@WRITE_VOLUMES
@flags.NO_DEPS
@flags.BUILD
@flags.PULL
@flags.REGISTRY_AUTH
@flags.REMOVE_ORPHANS
@ACCEPT_INPUTS
@SEND
@NO_SEND
@HUSH
@click.option(
    "-d", "--detach", is_flag=True, help="Start it, print its container's ID, and return."
)
@click.option("--name", default="", metavar="NAME", help="The container's name under as-docker.")
@click.option("--rm", is_flag=True, help="Remove the container, also with -d or under as-docker.")
@click.option(
    "-P", "--service-ports", is_flag=True, help="Give it the ports of SERVICE, which must not run."
)
@ignored("--quiet-pull", "--quiet-build")
@ignored("-l", "--label", takes_value=True)
@refused("--use-aliases", way=_NO_NAMES)
@refused("-p", "--publish", way=_OTHER_PORTS, takes_value=True)
@click.argument("service", type=SHORT_NAME)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@pass_app
def run(app: App, /, service: str, command: tuple[str, ...], **how: Unpack[_RunOptions]) -> int:
    """Run COMMAND once, in a new container of SERVICE as the files describe it now.

    The services that it depends on are started first. SERVICE itself is neither started nor
    changed. Without -d, the exit status is that of COMMAND, and the container is removed at its
    end, except under as-docker.

    In a loop or a piped script, add </dev/null, or the container consumes the rest of the loop's
    input or of the script.
    """
    settings = OneOffRequest(
        entrypoint=parse_entrypoint(how["entrypoint"]),
        write_volumes=how["write_volumes"],
        shares_volumes=True,
        detach=_detachment(how),
        service_ports=how["service_ports"],
    )
    if settings.runs_in_background or settings.service_ports:
        _require_newer_manager(app)
    project = ComposeProject(app, [service])
    [service] = project.named
    env = [*_variables_in(app, how["env_from_file"]), *how["env"]]
    remote = parse_command(command, how | {"env": tuple(env)}, project.found.variables)
    if settings.runs_in_background:
        remote = remote._replace(tty=False, ignores_stdin=True)
    mounts = run_mounts.parse_mounts(app, how["mounts"])
    selected = [service] if how["no_deps"] else with_dependencies(project.outline, [service])
    selected = [name for name in selected if name in project.enabled]
    sources = project.sources()._replace(send=how["send"], no_send=how["no_send"], pull=how["pull"])
    loaded = deploying.load_services(app, project, selected, sources)
    _require_idle_possible(project, loaded, service)
    options = DeployOptions(
        prune=how["remove_orphans"],
        auth=how["auth"],
        atomic=False,
        goal=Goal.WRITTEN,
        accepts_inputs=how["accept_inputs"],
    )
    images = deploying.ImageChoice(how["pull"], builds_all=how["build"])
    loaded, options = deploying.choose_images(app, project, loaded, options, images)
    treatments = dict.fromkeys(selected, Treatment.UPDATE) | {service: Treatment.IDLE}
    one_offs.settle_orphans(app, project, removes=options.prune)
    asked = deploying.deploy_services(app, project, loaded, treatments, options)
    name = project.full_name(service)
    change = asked[name]
    if change.existing is None or mounts:
        project.read_again()
    if change.existing is None:  # it has just been created from the file
        spec = project.deployed[service].spec_json
    else:
        registry.renew_login(app, change.existing.details, change.headers)
        spec = preserve_unmanaged_fields(change.pinned_json, change.existing.spec_json)
    wanted = decode(spec, ServiceSpec)
    if settings.service_ports:
        _require_deployed_ports(project, service, wanted)
    container, loans = run_mounts.with_mounts(app, project, wanted, mounts)
    container = _with_capabilities(container, how["cap_add"], how["cap_drop"])
    template = replace(wanted.task_template, container_spec=container)
    settings = replace(settings, task_template=template)
    return run_one_off(app, name, remote, settings, loans)


def _detachment(how: _RunOptions) -> Detachment | None:
    if how["detach"]:
        return Detachment(how["name"], auto_remove=how["rm"])
    # Only a script under as-docker can use the ended container, as by docker cp.
    if is_standing_in() and not how["rm"]:
        return Detachment(how["name"], is_attended=True)
    return None


def _require_newer_manager(app: App) -> None:
    """An older one would drop these options in silence."""
    if manager_lacks(app, capabilities.LASTING_ONE_OFFS):
        raise UnsupportedCommand(
            "this manager runs an older release of swarmlet, which lacks -d and --service-ports",
            advice="upgrade the cluster: swarmlet upgrade",
        )


def _require_deployed_ports(project: ComposeProject, service: str, wanted: ServiceSpec) -> None:
    """A one-off gets the ports of the deployed service, which this command does not change."""
    if set(project.deployed[service].details.spec.ports) != set(wanted.ports):
        raise FailedPrecondition(
            f"{service} is deployed with other ports than its file has now",
            advice=f"remove it, which keeps its data: swarmlet compose rm -sf {service}",
        )


def _variables_in(app: App, files: Sequence[str]) -> list[str]:
    if not files:
        return []
    findings = Diagnostics()
    with report_stack_errors(app, after="nothing was run"):
        variables = load_environment("", files, {}, findings)
        if findings.problems:
            raise StackError(findings.problems)
    return [f"{name}={value}" for name, value in variables.items()]


def _with_capabilities(
    container: ContainerSpec, added: Sequence[str], dropped: Sequence[str]
) -> ContainerSpec:
    def bare(name: str) -> str:
        return name.upper().removeprefix("CAP_")

    # The engine would grant a capability that is in both lists.
    kept = [name for name in container.capability_add if bare(name) not in map(bare, dropped)]
    return replace(
        container,
        capability_add=(*kept, *added),
        capability_drop=(*container.capability_drop, *dropped),
    )


def _require_idle_possible(project: ComposeProject, loaded: LoadedStack, service: str) -> None:
    """Refuse to run a one-off of a sidecar that is not deployed yet.

    It could not be created as stopped, since it would start beside its main service.
    """
    labels = {spec.name: spec.labels for spec in loaded.specs()}
    main = main_name_in(labels[project.full_name(service)])
    if main and service not in project.deployed:
        raise NoSuchObject(
            f"{service} shares the network of {project.short_name(main)}, and is not deployed",
            advice=f"swarmlet compose up -d {service}",
        )
