"""``compose up``: ``stack deploy --as-compose`` for a project, or for some of its services."""

from collections.abc import Callable, Mapping, Sequence
from itertools import product
from typing import Final, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import parse_pairs
from swarmlet.cli.compose import deploying, one_offs
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.exits import AbortRule
from swarmlet.cli.compose.options import SHORT_NAME, ignored, refused
from swarmlet.cli.compose.progress import reporting_starts
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue, UnsupportedCommand, UsageError, parse_option
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.config import NO_SEND, SEND, LoadedStack
from swarmlet.cli.stacks.deploy import ACCEPT_INPUTS, REPLACE
from swarmlet.cli.stacks.origins import announce
from swarmlet.cli.stacks.selection import with_replicas
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.compose_names import CONTAINER_NAME_LABEL
from swarmlet.model.quantities import parse_count
from swarmlet.model.stack_plans import Goal
from swarmlet.stack.compose.outline import with_dependencies


class _CreateOptions(TypedDict):
    """The options of ``up`` that ``create`` has too."""

    build: bool
    no_build: bool
    pull: str
    auth: bool
    force_recreate: bool
    no_recreate: bool
    remove_orphans: bool
    scale: tuple[str, ...]
    accept_inputs: bool
    send: tuple[str, ...]
    no_send: tuple[str, ...]
    dry_run: bool


class _UpOptions(_CreateOptions):
    detach: bool
    wait: bool
    wait_timeout: int
    always_recreate_deps: bool
    no_deps: bool
    replace: bool
    attach: tuple[str, ...]
    no_attach: tuple[str, ...]
    attach_dependencies: bool
    timestamps: bool
    no_log_prefix: bool
    abort_on_container_exit: bool
    abort_on_container_failure: bool
    exit_code_from: str
    no_start: bool
    rehearse: bool
    keep: bool


@click.command(
    epilog=example(
        "swarmlet compose up -d",
        "swarmlet compose up -d --build --no-deps web",
        "swarmlet compose up --rehearse",
        "swarmlet compose up setup",
    )
)
@flags.SERVICES
@click.option("-d", "--detach", is_flag=True, help="Return when the services have started.")
@flags.WAIT
@flags.WAIT_TIMEOUT
@flags.BUILD
@click.option("--no-build", is_flag=True, help="Build no image, even if it is missing.")
@flags.PULL
@flags.REGISTRY_AUTH
@click.option("--force-recreate", is_flag=True, help="Replace tasks even if they are up to date.")
@click.option("--always-recreate-deps", is_flag=True, help="The same for their dependencies.")
@click.option("--no-recreate", is_flag=True, help="Do not change services that exist.")
@flags.NO_DEPS
@flags.REMOVE_ORPHANS
@click.option("--scale", multiple=True, metavar="SERVICE=N", help="Run N replicas this time.")
@REPLACE
@ACCEPT_INPUTS
@SEND
@NO_SEND
@click.option("--dry-run", is_flag=True, help="Show what would be done, and change nothing.")
@click.option(
    "--rehearse", is_flag=True, help="Only try it, on an isolated copy of the project and its data."
)
@click.option("--keep", is_flag=True, help="With --rehearse: keep the copy for an hour.")
@click.option(
    "--attach", multiple=True, metavar="SERVICE", type=SHORT_NAME, help="Show only its logs."
)
@click.option(
    "--no-attach", multiple=True, metavar="SERVICE", type=SHORT_NAME, help="Leave out its logs."
)
@click.option("--attach-dependencies", is_flag=True, help="Show the logs of dependencies too.")
@click.option("--timestamps", is_flag=True, help="Show timestamps in the logs.")
@flags.NO_LOG_PREFIX
@flags.NO_COLOR
@flags.STOP_TIMEOUT
@ignored("-y", "--yes", "--quiet-pull", "--quiet-build", "--menu")
@click.option("--abort-on-container-exit", is_flag=True, help="Stop all when a container exits.")
@click.option("--abort-on-container-failure", is_flag=True, help="Stop all when a container fails.")
@click.option(
    "--exit-code-from", default="", metavar="SERVICE", type=SHORT_NAME,
    help="Stop all when a container exits, and end with this service's status.",
)  # fmt: skip
@click.option("--no-start", is_flag=True, help="Only create the services that are missing.")
@refused("-w", "--watch", way="after a change, repeat: swarmlet compose up -d --build")
@refused(
    "-V", "--renew-anon-volumes",
    way="remove the service with compose down SERVICE, and its volume with swarmlet volume rm",
)  # fmt: skip
@pass_app
def up(app: App, /, names: tuple[str, ...], **how: Unpack[_UpOptions]) -> int:
    """Create, update and start the project's services, or SERVICE with those that it depends on.

    A tag refers to the same image until you run compose pull. Only missing images are built.

    Without -d or --wait, the command shows the logs until the services end. Ctrl-C stops them.
    """
    _require_compatible(how)
    scales = parse_pairs("--scale", how["scale"])
    replicas = {name: parse_option("--scale", parse_count, text) for name, text in scales.items()}
    project = ComposeProject(app, names)
    chosen = project.named or project.enabled
    selected = chosen if how["no_deps"] else with_dependencies(project.outline, chosen)
    selected = [name for name in selected if name in project.enabled]
    for flag, given in (
        ("--scale", replicas),
        ("--attach", how["attach"]),
        ("--exit-code-from", how["exit_code_from"].split()),
    ):
        if unknown := [name for name in given if project.fit_name(name) not in selected]:
            raise BadValue(f"{flag}: {unknown[0]} is not among the services of this command")
    sources = project.sources()._replace(send=how["send"], no_send=how["no_send"], pull=how["pull"])
    if how["no_recreate"]:
        sources = sources._replace(kept=project.deployed)
    loaded = deploying.load_services(app, project, selected, sources)
    if is_standing_in():
        _require_distinct_container_names(project, loaded)
    if loaded.checkout:
        announce(app, project.name, loaded.checkout)
    loaded = with_replicas(loaded, {project.full_name(name): n for name, n in replicas.items()})
    options = deploying.waiting_options(wait=how["wait"], wait_timeout=how["wait_timeout"])
    options = options._replace(
        prune=how["remove_orphans"] or project.is_set("COMPOSE_REMOVE_ORPHANS"),
        dry=how["dry_run"],
        auth=how["auth"],
        replaces=how["replace"],
        accepts_inputs=how["accept_inputs"],
    )
    images = deploying.ImageChoice(how["pull"], how["build"], how["no_build"])
    loaded, options = deploying.choose_images(app, project, loaded, options, images)
    if not how["rehearse"]:
        one_offs.settle_orphans(app, project, removes=options.prune and not options.dry)
    if how["no_start"]:
        idle = dict.fromkeys(selected, Treatment.IDLE)
        options = options._replace(goal=Goal.WRITTEN, atomic=False)
        asked = deploying.deploy_services(app, project, loaded, idle, options)
        if not how["no_recreate"]:
            _require_up_to_date(project, asked)
        return 0
    treatments = {name: _treatment(how, is_chosen=name in chosen) for name in selected}
    if how["no_recreate"]:
        treatments |= dict.fromkeys(map(project.fit_name, replicas), Treatment.SCALE)
    if how["rehearse"]:
        from swarmlet.cli.compose.rehearse import rehearse  # noqa: PLC0415 - few commands need it

        options = deploying.options_for(project, loaded, treatments, options)
        rehearse(app, loaded, project.name, project.existing, options, keeps=how["keep"])
        return 0

    def deploy() -> None:
        with reporting_starts(app, project, selected):
            deploying.deploy_services(app, project, loaded, treatments, options)

    if how["detach"] or how["wait"] or how["dry_run"]:
        deploy()
        return 0
    return _attend(app, project, selected if how["attach_dependencies"] else chosen, deploy, how)


#: The parameters of ``up`` that ``create`` has too.
_OF_CREATE: Final = {"names", "yes", *_CreateOptions.__annotations__}


@click.command(
    params=[param for param in up.params if param.name in _OF_CREATE],
    epilog=example("swarmlet compose create && swarmlet compose start db"),
)
@click.pass_context
def create(
    context: click.Context, /, names: tuple[str, ...], **how: Unpack[_CreateOptions]
) -> None:
    """Create the services that are missing, and leave them stopped, as up --no-start does."""
    assert context.parent is not None  # the group, in which up looks for the project's options
    context.parent.invoke(up, names=names, **how, no_start=True)


def _require_up_to_date(project: ComposeProject, asked: Mapping[str, DesiredService]) -> None:
    """Refuse services that differ from the files.

    A script's ``start`` would run their old version, and succeed.
    """
    outdated = [
        project.short_name(name) for name, each in asked.items() if each.update.gets_new_tasks
    ]
    if outdated:
        names = " ".join(outdated)
        raise UnsupportedCommand(
            f"the files differ from {', '.join(outdated)}, which only a start can change",
            advice=f"swarmlet compose up -d {names}; or first swarmlet compose rm -s {names}",
        )


def _require_distinct_container_names(project: ComposeProject, loaded: LoadedStack) -> None:
    """Raise BadValue if two services have the same ``container_name``.

    A script's ``docker exec NAME`` would otherwise have two services to choose from.
    """
    owners: dict[str, str] = {}
    for spec in loaded.specs():
        service = project.short_name(spec.name)
        name = spec.labels.get(CONTAINER_NAME_LABEL)
        if name and owners.setdefault(name, service) != service:
            raise BadValue(
                f'{service}: container name "{name}" is already in use by {owners[name]}',
                advice="give each service its own container_name, or start only one of them",
            )


def _require_compatible(how: _UpOptions) -> None:
    if how["keep"] and not how["rehearse"]:
        raise UsageError("--keep needs --rehearse", advice="add that, or leave it out")
    is_given = {
        "--rehearse": how["rehearse"],
        "--dry-run": how["dry_run"],
        "--build": how["build"],
        "--no-build": how["no_build"],
        "--force-recreate": how["force_recreate"],
        "--always-recreate-deps": how["always_recreate_deps"],
        "--no-recreate": how["no_recreate"],
        "--detach": how["detach"],
        "--wait": how["wait"],
        "--no-start": how["no_start"],
        "--abort-on-container-exit": how["abort_on_container_exit"],
        "--abort-on-container-failure": how["abort_on_container_failure"],
        "--exit-code-from": bool(how["exit_code_from"]),
    }
    for first, second in (
        ("--build", "--no-build"),
        ("--force-recreate", "--no-recreate"),
        ("--always-recreate-deps", "--no-recreate"),
        ("--abort-on-container-exit", "--abort-on-container-failure"),
        ("--rehearse", "--dry-run"),
        ("--rehearse", "--no-start"),
        *product(
            ("--detach", "--wait", "--no-start", "--rehearse"),
            ("--abort-on-container-exit", "--abort-on-container-failure", "--exit-code-from"),
        ),
    ):
        if is_given[first] and is_given[second]:
            raise UsageError(
                f"{first} and {second} contradict each other", advice="leave one of them out"
            )


def _treatment(how: _UpOptions, *, is_chosen: bool) -> Treatment:
    if how["no_recreate"]:
        return Treatment.KEEP
    is_forced = how["force_recreate"] if is_chosen else how["always_recreate_deps"]
    return Treatment.REPLACE if is_forced else Treatment.UPDATE


def _attend(
    app: App,
    project: ComposeProject,
    shown: Sequence[str],
    deploy: Callable[[], None],
    how: _UpOptions,
) -> int:
    from swarmlet.cli.compose import foreground  # noqa: PLC0415 - up -d needs no logs

    wanted = how["attach"] or [name for name in shown if project.outline[name].is_attached]
    unwanted = set(map(project.fit_name, how["no_attach"]))
    status_from = how["exit_code_from"] and project.fit_name(how["exit_code_from"])
    on_exit = how["abort_on_container_exit"] or bool(status_from)
    only_on_failure = how["abort_on_container_failure"]
    attendance = foreground.Attendance(
        attached=[name for name in map(project.fit_name, wanted) if name not in unwanted],
        abort=AbortRule(on_exit and not only_on_failure, on_exit or only_on_failure, status_from),
        timestamps=how["timestamps"],
        no_log_prefix=how["no_log_prefix"],
    )
    return foreground.attend(app, project, deploy, attendance)
