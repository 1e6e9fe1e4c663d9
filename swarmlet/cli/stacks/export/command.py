"""The command ``export``."""

import os
import shlex
from collections.abc import Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Final, NamedTuple

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FOLDER, STACK
from swarmlet.cli.common.services import advised_command
from swarmlet.cli.errors import BadValue, CliError
from swarmlet.cli.stacks.commands import require_stack_services
from swarmlet.cli.stacks.export.core.contents import COMPOSE_FILE, IMAGES_FILE, Contents, Remarks
from swarmlet.cli.stacks.export.core.mounts import volumes_to_save
from swarmlet.cli.stacks.export.core.project import ExportedProject, translate
from swarmlet.cli.stacks.export.core.unpacking import SCRIPT_FILE
from swarmlet.cli.stacks.export.folder import drafting, require_empty, write_entries
from swarmlet.cli.stacks.export.images import save_images
from swarmlet.cli.stacks.export.volumes import have_attributes, save_volumes, unused_volumes
from swarmlet.cli.stacks.turn import describe, read_turns
from swarmlet.client.api import if_route_is_unknown
from swarmlet.client.typed import ask
from swarmlet.model.api.stacks import EXPORT_STACK, STACK_HISTORY, HistoryEntry, StackExport
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.specs import ContainerSpec
from swarmlet.model.update_states import UpdateState

_README: Final = "README.md"


@click.command(epilog=example("swarmlet export shop ./shop-export"))
@click.argument("stack", type=STACK)
@click.argument("folder", type=FOLDER)
@pass_app
def export(app: App, stack: str, folder: str) -> None:
    """Write STACK as a project for Docker Compose, with its files, secrets, images and data.

    FOLDER must be new or empty. The stack keeps running; as for a backup, its tasks may be paused
    for a moment. If the folder lacks data or an image, the command names it and exits with 1.
    """
    if not folder:
        raise BadValue("FOLDER is empty", advice="name a new folder")
    require_empty(Path(folder))
    before = _versions(app, stack)
    _require_no_deployment(app, stack)
    too_old = CliError("this manager's release cannot export a stack", advice="upgrade it first")
    with if_route_is_unknown(too_old):
        exported = ask(app.client, EXPORT_STACK, name=stack)
    on_versions = _remarks_on_versions(app, stack, exported)
    with drafting(Path(folder)) as draft:
        images, missing_images = save_images(app, exported, draft)
        volumes, missing_volumes = save_volumes(app, volumes_to_save(exported), draft)
        # A migration may have changed the data, which the saved images would not understand.
        if _versions(app, stack) != before:
            raise CliError(f"stack {stack} has changed during the export", advice="export it again")
        _require_no_deployment(app, stack)
        contents = Contents(
            images, missing_images, volumes, missing_volumes, have_attributes(draft)
        )
        try:
            project = translate(stack, exported, contents)
        except ValueError as exc:
            raise CliError(
                f"a secret or config of {stack} cannot be unpacked", why=str(exc)
            ) from exc
        project.remarks.missing += on_versions.missing
        project.remarks.differences += [*on_versions.differences, *_doubts_about_data(exported)]
        project.remarks.differences += (
            f"no replica uses the volume {name} now, so its data is not in the folder"
            for name in unused_volumes(app, stack, volumes_to_save(exported))
        )
        steps = [f"docker load -i {IMAGES_FILE}"] if images else []
        steps.append("docker compose up -d")
        _write_project(draft, project, _readme(stack, steps, project.remarks))
    for line in project.remarks.differences:
        app.warn(line)
    for line in project.remarks.missing:
        app.warn(f"not exported: {line}")
    if project.remarks.missing:
        raise CliError(
            f"the export in {folder} is incomplete",
            advice=f"all else is there; its {_README} lists what you must bring yourself",
        )
    app.out(f"Exported {stack}. The folder holds its secrets. To run it with Docker:")
    app.out("  " + " && ".join([f"cd {shlex.quote(folder)}", *steps]))


class _Version(NamedTuple):
    container: ContainerSpec
    #: It grows when a job runs again, which it may do with the same spec.
    job_run: int


def _versions(app: App, stack: str) -> dict[str, _Version]:
    """The version of each service of a stack. Raises NoSuchObject.

    They go by ID, because a service that was removed and created again may have new volumes.
    """
    versions = {}
    for service in require_stack_services(app, stack):
        job = service.job_status if is_unscheduled_job(service.spec) else None
        job_run = job.job_iteration.index if job else 0
        versions[service.id] = _Version(service.spec.task_template.container, job_run)
    return versions


def _require_no_deployment(app: App, stack: str) -> None:
    """Raise CliError while a stack changes: old programs would get half migrated data."""
    turns = read_turns(app, stack)
    if turns and turns.ahead:
        raise CliError(
            f"{describe(turns.ahead[0])} has not ended, so {stack} has no one version to export",
            advice=f"wait for it with swarmlet work follow {stack}, and export again",
        )


def _remarks_on_versions(app: App, stack: str, exported: StackExport) -> Remarks:
    """Why the stored specs, which are exported, may not be those that have worked."""
    remarks = Remarks()
    open_states = {state.value for state in UpdateState if state.in_progress or state.paused}
    for service in require_stack_services(app, stack):
        if service.update_status.state in open_states:
            remarks.missing.append(
                f"{service.spec.name}: the version from before its update, which has not "
                "succeeded; finish that or roll it back, and export again"
            )
    if remarks.missing:
        return remarks
    # Any later write, such as a second try, clears the state of the update that has failed.
    history = ask(app.client, STACK_HISTORY, name=stack)
    for name in (service.spec.name for service in exported.services if service.is_failing):
        if _has_failed_version(name, history):
            remarks.missing.append(
                f"{name}: a version that works, because a deployment has failed and "
                "this one crashes or does not run; mend it or roll the stack back, and export again"
            )
        else:
            remarks.differences.append(
                f"{name} has just crashed or does not run, and may do no better under Compose; "
                f"see swarmlet service why {name}"
            )
    # Only a warning, because its services have all come up since.
    if not remarks.missing and history and history[0].state == DeploymentState.FAILED:
        remarks.differences.append(
            f"the last deployment of {stack} has failed, so the project may not start, or may mix "
            f"two versions; see {advised_command(app, stack, 'history')}"
        )
    return remarks


def _has_failed_version(service: str, history: Sequence[HistoryEntry]) -> bool:
    """Whether a deployment of a service has failed, and none of it has succeeded since."""
    states = (
        version.state
        for version in history
        if service in {version.failed_service, *(step.service for step in version.changes)}
    )
    since_success = takewhile(lambda state: state != DeploymentState.SUCCEEDED, states)
    return DeploymentState.FAILED in since_success


def _doubts_about_data(exported: StackExport) -> Iterator[str]:
    """Warnings about migrations that may be half done. The cluster's data is no better."""
    for service in exported.services:
        name = service.spec.name
        if service.is_unfinished_job:
            yield f"the job {name} has not completed, so it may have left the data half changed"
        if service.has_one_off:
            yield f"a one-off of {name} was running; if it changes data, export again after its end"


def _write_project(folder: Path, project: ExportedProject, readme: str) -> None:
    write_entries(folder, project.files)
    if project.script:
        (folder / SCRIPT_FILE).write_bytes(os.fsencode(project.script))
    (folder / ".gitignore").write_text("# This folder holds secrets and data.\n*\n")
    (folder / _README).write_text(readme, encoding="utf-8")
    (folder / COMPOSE_FILE).write_text(project.compose_file, encoding="utf-8")


def _readme(stack: str, steps: Sequence[str], remarks: Remarks) -> str:
    parts = [f"# {stack}, exported from swarmlet"]
    if remarks.missing:
        parts += ["## This export is incomplete", "It lacks:", _as_list(remarks.missing)]
    parts += [
        "## Start it",
        "\n".join(f"    {step}" for step in steps),
        "The first start unpacks `archives/` into `volumes/`, where the services keep their data.",
        "Keep this folder private: it holds secrets.",
        "## What differs from the cluster",
        _as_list(["Nothing backs up the data, and updates stop a service.", *remarks.differences]),
    ]
    return "\n\n".join(parts) + "\n"


def _as_list(lines: Sequence[str]) -> str:
    return "\n".join(f"- {line}" for line in lines)
