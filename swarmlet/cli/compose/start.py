"""``compose start`` and ``restart``: services keep their settings, and get their changed files.

Under Compose, a container that starts again reads the present files of its project's folder.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.compose import deploying
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.progress import reporting_starts
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import NoSuchObject
from swarmlet.cli.service.convergence import fetch_progress
from swarmlet.cli.stacks import lifecycle
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.ordered import Waiting
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.stack_dialect import is_compose_project
from swarmlet.model.stack_plans import PlanKind
from swarmlet.stack.compose.outline import with_dependencies, with_dependents


@click.command(epilog=example("swarmlet compose start"))
@flags.SERVICES
@flags.WAIT
@flags.WAIT_TIMEOUT
@pass_app
def start(app: App, names: tuple[str, ...], wait_timeout: int, *, wait: bool) -> None:
    """Start stopped services, each after those that it depends on."""
    project = ComposeProject(app, names)
    chosen = _deployed_choice(project)
    if not project.outline:
        services = [project.deployed[name].details for name in chosen]
        app.prints_data = False
        with reporting_starts(app, project, chosen):
            lifecycle.start_services(app, services, Waiting())
        return
    treatments = {
        name: Treatment.RELOAD if _is_down(app, project, name) else Treatment.KEEP
        for name in with_dependencies(project.outline, chosen)
        if name in project.deployed
    }
    options = deploying.waiting_options(wait=wait, wait_timeout=wait_timeout)
    _deploy_as_they_are(app, project, treatments, options._replace(kind=PlanKind.START))


@click.command(epilog=example("swarmlet compose restart", "swarmlet compose restart web"))
@flags.SERVICES
@flags.NO_DEPS
@flags.STOP_TIMEOUT
@pass_app
def restart(app: App, names: tuple[str, ...], *, no_deps: bool) -> None:
    """Restart the containers of services, and send them the mounted files that have changed.

    As in Compose, changes of the Compose file or of variables need compose up.
    """
    project = ComposeProject(app, names)
    chosen = _deployed_choice(project)
    if not project.outline:
        services = [project.deployed[name].details for name in chosen]
        app.prints_data = False
        with reporting_starts(app, project, chosen):
            lifecycle.restart_services(app, services, Waiting())
        return
    if not no_deps:
        dependents = with_dependents(project.outline, chosen, restarting=True)
        chosen = [name for name in dependents if name in project.deployed]
    _require_decided(app, project, chosen)
    options = deploying.waiting_options(wait=False, wait_timeout=0)._replace(kind=PlanKind.RESTART)
    options = options._replace(check_again=partial(_require_decided, app, project, chosen))
    _deploy_as_they_are(app, project, dict.fromkeys(chosen, Treatment.RESTART), options)


def _require_decided(app: App, project: ComposeProject, chosen: Sequence[str]) -> None:
    for name in chosen:
        service, status = fetch_progress(app.client, project.deployed[name].details.id)
        # If no task runs, there is none to spare, and the restart may bring the corrected file.
        if status.running or status.step:
            lifecycle.require_decided(
                app,
                service,
                status,
                retry=f"swarmlet compose -p {project.name} up -d",
                undo=f"swarmlet compose -p {project.name} rollback",
            )


def _is_down(app: App, project: ComposeProject, name: str) -> bool:
    """Whether a service is stopped, ended or crashing, so that new files interrupt nothing."""
    service = project.deployed[name].details
    _, status = fetch_progress(app.client, service.id)
    has_crashed = any(problem.task_id for problem in status.problems)
    return service.stopped or status.has_ended or (has_crashed and not status.running)


def _deployed_choice(project: ComposeProject) -> list[str]:
    """The deployed services that the command applies to.

    Raises NoSuchObject if the project or a named service is not deployed.
    """
    chosen = [name for name in project.named or project.enabled if name in project.deployed]
    missing = [name for name in project.named if name not in chosen]
    # Services of other profiles are left alone, and that is no failure.
    if missing or not project.deployed:
        subject = f"the service {missing[0]}" if missing else f"the project {project.name}"
        advice = " ".join(["swarmlet compose up -d", *missing])
        raise NoSuchObject(f"{subject} is not deployed", advice=advice)
    return chosen


def _deploy_as_they_are(
    app: App, project: ComposeProject, treatments: Mapping[str, Treatment], options: DeployOptions
) -> None:
    if not treatments:
        app.note(f"{project.name}: only services of other profiles or files are deployed")
        return
    # The files get the meaning that they had in the last deployment.
    as_compose = is_compose_project(service.details.spec for service in project.deployed.values())
    sources = project.sources()._replace(as_compose=as_compose, kept=treatments)
    loaded = deploying.load_services(app, project, treatments, sources)
    options = options._replace(known_images=dict.fromkeys(project.existing), atomic=False)
    with reporting_starts(app, project, treatments):
        deploying.deploy_services(app, project, loaded, treatments, options)
