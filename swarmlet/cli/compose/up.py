"""``compose up``: ``stack deploy --as-compose`` for a project, or for some of its services."""

from collections.abc import Callable, Sequence
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import parse_pairs
from swarmlet.cli.compose import deploying, foreground
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.options import SHORT_NAME, ignored, refused
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue, UsageError, parse_option
from swarmlet.cli.logs import LogOptions
from swarmlet.cli.stacks.config import NO_SEND, SEND
from swarmlet.cli.stacks.deploy import ACCEPT_INPUTS, REPLACE
from swarmlet.cli.stacks.origins import announce
from swarmlet.cli.stacks.selection import with_replicas
from swarmlet.cli.stacks.treatments import Treatment
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import parse_count
from swarmlet.stack.compose.outline import with_dependencies

_RUN_IT: Final = "swarmlet compose run SERVICE ends with that service, and has its exit status"


@click.command(
    epilog=example(
        "swarmlet compose up -d",
        "swarmlet compose up -d --build --no-deps web",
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
@click.option("--force-recreate", is_flag=True, help="Replace also tasks that are up to date.")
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
@refused("--abort-on-container-failure", "--abort-on-container-exit", way=_RUN_IT)
@refused("--exit-code-from", way=_RUN_IT, takes_value=True)
@refused("--no-start", way="start only what you need: swarmlet compose up -d SERVICE")
@refused("-w", "--watch", way="after a change, repeat: swarmlet compose up -d --build")
@refused(
    "-V", "--renew-anon-volumes",
    way="remove the service with compose down SERVICE, and its volume with swarmlet volume rm",
)  # fmt: skip
@pass_app
def up(app: App, /, names: tuple[str, ...], **how: Json) -> None:
    """Create, update and start the project's services, or SERVICE with those that it depends on.

    A tag keeps its image until compose pull, and only missing images are built.

    Without -d or --wait, the command shows the logs until the services end. Ctrl-C stops them.
    """
    _require_compatible(how)
    scales = parse_pairs("--scale", how["scale"])
    replicas = {name: parse_option("--scale", parse_count, text) for name, text in scales.items()}
    project = ComposeProject(app, names)
    chosen = project.named or project.enabled
    selected = chosen if how["no_deps"] else with_dependencies(project.outline, chosen)
    selected = [name for name in selected if name in project.enabled]
    for flag, given in (("--scale", replicas), ("--attach", how["attach"])):
        if unknown := [name for name in given if project.fit_name(name) not in selected]:
            raise BadValue(f"{flag}: {unknown[0]} is not among the services of this command")
    sources = project.sources()._replace(send=how["send"], no_send=how["no_send"])
    loaded = deploying.load_services(app, project, selected, sources)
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
    treatments = {name: _treatment(how, is_chosen=name in chosen) for name in selected}

    def deploy() -> None:
        deploying.deploy_services(app, project, loaded, treatments, options)

    if how["detach"] or how["wait"] or how["dry_run"]:
        deploy()
    else:
        _attend(app, project, selected if how["attach_dependencies"] else chosen, deploy, how)


def _require_compatible(how: Json) -> None:
    for first, second in (
        ("build", "no_build"),
        ("force_recreate", "no_recreate"),
        ("always_recreate_deps", "no_recreate"),
    ):
        if how[first] and how[second]:
            pair = f"--{first} and --{second}".replace("_", "-")
            raise UsageError(f"{pair} contradict each other", advice="leave one of them out")


def _treatment(how: Json, *, is_chosen: bool) -> Treatment:
    if how["no_recreate"]:
        return Treatment.KEEP
    is_forced = how["force_recreate"] if is_chosen else how["always_recreate_deps"]
    return Treatment.REPLACE if is_forced else Treatment.UPDATE


def _attend(
    app: App, project: ComposeProject, shown: Sequence[str], deploy: Callable[[], None], how: Json
) -> None:
    wanted = how["attach"] or [name for name in shown if project.outline[name].is_attached]
    unwanted = set(map(project.fit_name, how["no_attach"]))
    attached = [name for name in map(project.fit_name, wanted) if name not in unwanted]
    log = LogOptions(timestamps=how["timestamps"], raw=how["no_log_prefix"], merges_streams=True)
    foreground.attend(app, project, deploy, attached, log)
