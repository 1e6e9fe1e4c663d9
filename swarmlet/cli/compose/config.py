"""``compose config``: the merged files of a project, or a list of names from them."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FILE
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.options import ignored, refused
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue
from swarmlet.cli.stacks.config import load_stack, read_project, report_stack_errors
from swarmlet.model.json_types import Json
from swarmlet.stack.builds import name_unbuilt
from swarmlet.stack.compose.nodes import node_at, with_key, without_keys
from swarmlet.stack.compose.outline import profiles_of, with_dependencies
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import StackError

_NO_CLUSTER: Final = "it needs no cluster, so use docker compose config"


@click.command(epilog=example("swarmlet compose config -q", "swarmlet compose config --services"))
@flags.SERVICES
@click.option("-q", "--quiet", is_flag=True, help="Only check the files.")
@click.option("--services", "listed", flag_value="services", help="List the services.")
@click.option("--volumes", "listed", flag_value="volumes", help="List the named volumes.")
@click.option("--networks", "listed", flag_value="networks", help="List the declared networks.")
@click.option("--images", "listed", flag_value="images", help="List the images.")
@click.option("--profiles", "listed", flag_value="profiles", help="List the profiles.")
@click.option(
    "--format", "form", type=click.Choice(["yaml", "json"]), default="yaml", help="Output format."
)
@click.option("-o", "--output", default="", metavar="FILE", type=FILE, help="Write to this file.")
@ignored("--no-normalize", "--no-consistency")
@refused("--hash", way="swarmlet compose up --dry-run shows what has changed", takes_value=True)
@refused("--no-interpolate", way=_NO_CLUSTER)
@refused("--no-path-resolution", way=_NO_CLUSTER)
@refused("--no-env-resolution", way=_NO_CLUSTER)
@refused("--lock-image-digests", "--resolve-image-digests", way=_NO_CLUSTER)
@refused("--models", "--environment", "--variables", way=_NO_CLUSTER)
@pass_app
def config(app: App, /, names: tuple[str, ...], listed: str | None, **how: Json) -> None:
    """Check the project's files, and show them merged, with variables and profiles applied.

    swarmlet stack config --as-compose shows the stack file that they become.
    """
    project = ComposeProject(app, names, needs_cluster=False)
    sources = project.sources()
    if not listed:
        if project.has_cluster:  # else they are checked as a new stack's
            sources = sources._replace(existing=project.existing)
        load_stack(app, sources, project.name, after="nothing would be deployed")
    if how["quiet"]:
        return
    with report_stack_errors(app, after="nothing to show"):
        merged = read_project(sources, project.name)
        if merged.findings.problems:
            raise StackError(merged.findings.problems)
    if listed == "images":
        merged, _, _ = name_unbuilt(merged, project.name)
    root = merged.root
    if names:
        services = node_at(root, "services")
        chosen = with_dependencies(project.outline, project.named)
        others = (name for name in services.fields if project.fit_name(name) not in chosen)
        root = with_key(root, ["services"], without_keys(services, *others))
    if listed:
        for name in _names(project, root, listed):
            app.out(name)
    else:
        _write(app, _document(project.name, root, how["form"]), how["output"])


def _names(project: ComposeProject, root: YamlNode, listed: str) -> Iterable[str]:
    if listed == "profiles":
        return sorted(profiles_of(project.outline, project.outline))
    if listed == "images":
        return [node_at(each, "image").text for each in node_at(root, "services").fields.values()]
    return node_at(root, listed).fields


def _document(name: str, root: YamlNode, form: str) -> str:
    if form == "json":
        tree = with_key(root, ["name"], name).to_builtins()
        return json.dumps(tree, indent=2, ensure_ascii=False)
    return f"name: {json.dumps(name)}\n{dump_stack(root).rstrip()}"


def _write(app: App, document: str, file: str) -> None:
    if not file:
        app.out_document(document)
        return
    try:
        Path(file).write_text(f"{document}\n", encoding="utf-8")
    except OSError as error:
        raise BadValue(f"cannot write the file {file}", why=error.strerror or str(error)) from error
