"""``compose config``: the merged files of a project, or a list of names from them."""

import hashlib
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, TypedDict, Unpack

import click
from click.core import ParameterSource

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FILE
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.options import refused
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue
from swarmlet.cli.stacks import unneeded
from swarmlet.cli.stacks.config import load_stack, read_project, report_stack_errors
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.model.json_types import Json
from swarmlet.stack.builds import name_unbuilt
from swarmlet.stack.compose import long_forms
from swarmlet.stack.compose.nodes import map_entries, node_at, node_of, with_key, without_keys
from swarmlet.stack.compose.outline import profiles_of, with_dependencies
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.interpolation import PROJECT_NAME, references
from swarmlet.stack.load import YamlNode, resolve_scalar
from swarmlet.stack.problems import Diagnostics, StackError
from swarmlet.stack.project import load_tree, resolve_paths
from swarmlet.stack.variables import inline_env_files

_VARIABLE_COLUMNS: Final = (
    Column("NAME", "Name"),
    Column("REQUIRED", "Required"),
    Column("DEFAULT VALUE", "DefaultValue"),
    Column("ALTERNATE VALUE", "PresenceValue"),
)


class _ConfigOptions(TypedDict):
    quiet: bool
    variables: bool
    environment: bool
    hash: str
    form: str
    output: str
    no_interpolate: bool
    no_path_resolution: bool
    no_env_resolution: bool
    no_normalize: bool
    no_consistency: bool


@click.command(epilog=example("swarmlet compose config -q", "swarmlet compose config --services"))
@flags.SERVICES
@click.option("-q", "--quiet", is_flag=True, help="Only check the files.")
@click.option("--services", "listed", flag_value="services", help="List the services.")
@click.option("--volumes", "listed", flag_value="volumes", help="List the named volumes.")
@click.option("--networks", "listed", flag_value="networks", help="List the declared networks.")
@click.option("--images", "listed", flag_value="images", help="List the images.")
@click.option("--profiles", "listed", flag_value="profiles", help="List the profiles.")
@click.option("--models", "listed", flag_value="models", help="List the models.")
@click.option("--variables", is_flag=True, help="List the variables that the files use.")
@click.option("--environment", is_flag=True, help="List the variables that are set for them.")
@click.option(
    "--hash", default="", metavar="SERVICE", type=flags.SHORT_NAME,
    help="Show a hash of its settings; * for all services.",
)  # fmt: skip
@click.option(
    "--format", "form", type=click.Choice(["yaml", "json"]), default="yaml", help="Output format."
)
@click.option("-o", "--output", default="", metavar="FILE", type=FILE, help="Write to this file.")
@click.option("--no-interpolate", is_flag=True, help="Do not fill in variables.")
@click.option("--no-path-resolution", is_flag=True, help="Leave relative paths as they are.")
@click.option("--no-env-resolution", is_flag=True, help="Do not read the services' env files.")
@click.option("--no-normalize", is_flag=True, help="Under as-docker, add no defaults.")
@click.option("--no-consistency", is_flag=True, help="Do not check that it could be deployed.")
@refused(
    "--lock-image-digests", "--resolve-image-digests",
    way="the cluster pins images by itself; swarmlet compose ps --no-trunc shows the digests",
)  # fmt: skip
@pass_app
def config(
    app: App, /, names: tuple[str, ...], listed: str | None, **how: Unpack[_ConfigOptions]
) -> None:
    """Check the project's files, and show them merged, with variables and profiles applied.

    swarmlet stack config --as-compose shows the stack file that they become.
    """
    if how["hash"] not in {"", "*"}:
        names = tuple(how["hash"].split(","))
    project = ComposeProject(app, names, needs_cluster=False)
    sources = project.sources()
    if how["environment"]:
        for name, value in sorted({**sources.environ, PROJECT_NAME: project.name}.items()):
            app.out(f"{name}={value}")
        return
    if how["variables"]:
        source = click.get_current_context().get_parameter_source("form")
        form = "table" if source is ParameterSource.DEFAULT else how["form"]
        _show_variables(app, _uninterpolated(project), form)
        return
    chosen = project.enabled
    if names:
        chosen = project.named if how["hash"] else with_dependencies(project.outline, project.named)
    is_partial = how["no_interpolate"] or how["no_env_resolution"]
    if not (listed or how["hash"] or is_partial or how["no_consistency"]):
        if project.has_cluster:  # else they are checked as a new stack's
            sources = sources._replace(existing=project.existing)
        load_stack(app, sources, project.name, after="nothing would be deployed")
    with report_stack_errors(app, after="nothing to show"):
        root = _merged(project, chosen, how, listed)
    if how["quiet"]:
        return
    if listed or how["hash"]:
        for line in _names(project, root, listed) if listed else _hashes(root):
            app.out(line)
    else:
        _write(app, _document(project.name, root, how), how["output"])


def _uninterpolated(project: ComposeProject) -> YamlNode:
    found = project.found
    return load_tree(found.files, found.folder, found.variables, interpolates=False)


def _merged(
    project: ComposeProject, chosen: list[str], how: _ConfigOptions, listed: str | None
) -> YamlNode:
    """The merged YAML of the ``chosen`` services, with relative paths. Raises StackError."""
    if how["no_interpolate"]:
        root = _uninterpolated(project)
    else:
        merged = read_project(project.sources(), project.name)
        reads_env_files = not (how["no_env_resolution"] or listed)
        unneeded.forgive_env_files(merged, project.name, chosen if reads_env_files else ())
        if merged.findings.problems:
            raise StackError(merged.findings.problems)
        root = merged.as_written or merged.root
        if listed == "images":
            root = name_unbuilt(merged, project.name)[0].root
        if reads_env_files:
            services = node_at(root, "services")
            services = inline_env_files(services, merged.variables, Diagnostics(), merged.locate)
            root = with_key(root, ["services"], services)
    services = node_at(root, "services")
    shown = {*chosen}.intersection(project.enabled)
    others = (name for name in services.fields if project.fit_name(name) not in shown)
    root = with_key(root, ["services"], without_keys(services, *others))
    # Or the output would need the same --profile again.
    return map_entries(root, "services", lambda _, service: without_keys(service, "profiles"))


def _names(project: ComposeProject, root: YamlNode, listed: str) -> Iterable[str]:
    if listed == "profiles":
        return sorted(profiles_of(project.outline, project.outline))
    if listed == "images":
        return [node_at(each, "image").text for each in node_at(root, "services").fields.values()]
    if listed == "models":
        return [node_at(each, "model").text for each in node_at(root, "models").fields.values()]
    return node_at(root, listed).fields


def _hashes(root: YamlNode) -> Iterator[str]:
    services = node_at(long_forms.with_long_forms(root), "services").fields
    for name, service in sorted(services.items()):
        settings = json.dumps(service.to_builtins(), sort_keys=True)
        yield f"{name} {hashlib.sha256(settings.encode()).hexdigest()}"


def _document(name: str, root: YamlNode, how: _ConfigOptions) -> str:
    """The merged project as the text that ``compose config`` prints.

    It has Compose's long syntax only under ``as-docker``, because scripts written for swarmlet
    expect that of the files.
    """
    as_compose = is_standing_in()
    if not how["no_path_resolution"]:
        root = resolve_paths(root, Diagnostics())
    if as_compose:
        root = _in_long_forms(name, root, how)
    # Without interpolation, each dollar sign still has the meaning that it was written with.
    is_interpolated = not how["no_interpolate"]
    if how["form"] == "json":
        tree = with_key(root, ["name"], name).to_builtins()
        text = json.dumps(tree, indent=2, ensure_ascii=False)
        return text.replace("$", "$$") if as_compose and is_interpolated else text
    title = name if as_compose and isinstance(resolve_scalar(name), str) else json.dumps(name)
    text = f"name: {title}\n{dump_stack(root, as_compose=as_compose).rstrip()}"
    return text if is_interpolated else text.replace("$$", "$")


def _in_long_forms(name: str, root: YamlNode, how: _ConfigOptions) -> YamlNode:
    root = long_forms.with_long_forms(root)
    if not how["no_path_resolution"]:
        root = long_forms.with_absolute_contexts(root)
    return root if how["no_normalize"] else long_forms.with_defaults(root, name)


def _show_variables(app: App, root: YamlNode, form: str) -> None:
    found: dict[str, Json] = {}
    for name, sign, word in sorted({use for text in _texts(root) for use in references(text)}):
        entry = {"Name": name, "DefaultValue": "", "PresenceValue": "", "Required": False}
        entry = found.setdefault(name, entry)
        if sign == "?":
            entry["Required"] = True
        elif sign:
            entry["DefaultValue" if sign == "-" else "PresenceValue"] = word
    if form == "json":
        app.out_document(json.dumps(found, indent=4))
    elif form == "yaml":
        tree = {name: {k.lower(): v for k, v in entry.items()} for name, entry in found.items()}
        app.out_document(dump_stack(node_of(tree, root.mark), as_compose=True).rstrip())
    else:
        rows = [entry | {"Required": json.dumps(entry["Required"])} for entry in found.values()]
        print_table(app, _VARIABLE_COLUMNS, rows)


def _texts(node: YamlNode) -> Iterator[str]:
    yield node.text
    for child in (*node.items, *node.fields.values()):
        yield from _texts(child)


def _write(app: App, document: str, file: str) -> None:
    if not file:
        app.out_document(document)
        return
    try:
        Path(file).write_text(f"{document}\n", encoding="utf-8")
    except OSError as error:
        raise BadValue(f"cannot write the file {file}", why=error.strerror or str(error)) from error
