"""``stack validate`` and ``stack config``; reads stack files and their data for ``stack deploy``.

Here and nowhere else the command line imports PyYAML and jsonschema: they cost 0.2 s.
"""

import hashlib
import json
import os
import shlex
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import ENV_FILE, FILE, PROFILE
from swarmlet.cli.common.output import count_of
from swarmlet.cli.errors import BadValue, InvalidSpec, UsageError, parse_option
from swarmlet.cli.https.stack_checks import certificate_problems
from swarmlet.cli.secret import create_body, read_data
from swarmlet.cli.stacks import packing, unneeded
from swarmlet.cli.stacks.checkout import Checkout, read_checkout
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.compose_facts import (
    gather_facts,
    with_last_mounts,
    with_only,
    with_path_options,
    with_pull_option,
    with_volumes_of_tags,
)
from swarmlet.cli.stacks.data import volumes_in_use
from swarmlet.cli.stacks.data_check import require_own_data
from swarmlet.cli.stacks.data_notes import leave_notes
from swarmlet.cli.stacks.local_files import LocalFiles
from swarmlet.cli.stacks.pull_policy import with_pull_labels
from swarmlet.cli.stacks.secrets import DesiredFile
from swarmlet.cli.stacks.stored_dotenv import dotenv_locator
from swarmlet.cli.stacks.turn import read_turns
from swarmlet.client.typed import decode
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.plan_routes import StackTurns
from swarmlet.model.naming import VERSION_LABEL
from swarmlet.model.notices import SpecNotice
from swarmlet.model.specs import ConfigSpec, Driver, SecretSpec, ServiceSpec
from swarmlet.model.stack_dialect import is_compose_project
from swarmlet.model.validate.secrets import config_problems, secret_problems
from swarmlet.model.volumes.labels import is_tar_name
from swarmlet.runtime import console
from swarmlet.stack.builds import ImageBuild, extract_builds, name_unbuilt
from swarmlet.stack.compose import memory
from swarmlet.stack.compose.facts import ComposeFacts, ImageVolumes
from swarmlet.stack.compose.nodes import map_entries, without_keys
from swarmlet.stack.compose.paths import is_path_volume, mounted_paths
from swarmlet.stack.compose.rewrite import require_well_formed, rewrite_project
from swarmlet.stack.compose.signs import looks_like_compose
from swarmlet.stack.concealing import conceal, quotable_values
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.load import Locator, YamlNode, folder_of
from swarmlet.stack.plan import Stack, validate_stack, volume_warnings
from swarmlet.stack.problems import Diagnostic, Diagnostics, StackError
from swarmlet.stack.project import Project, load_project
from swarmlet.stack.references import CONFIG, SECRET
from swarmlet.stack.resources import PACK, DataSource, StackFileObject
from swarmlet.stack.values import service_name

#: The name that a stack has while its file is only checked.
UNNAMED: Final = "stack"

STACK_FILES: Final = click.option(
    "-c", "--compose-file", "files", multiple=True, required=True, metavar="FILE", type=FILE,
    help="Stack file, or - for stdin. Several files are merged.",
)  # fmt: skip

AS_COMPOSE: Final = click.option(
    "--as-compose", is_flag=True, default=None,
    help="Give the files the meaning that Docker Compose gives them.",
)  # fmt: skip


SEND: Final = click.option(
    "--send", multiple=True, metavar="PATH", type=FILE,
    help="Send the files of this mounted data folder, now and in later deployments.",
)  # fmt: skip

NO_SEND: Final = click.option(
    "--no-send", multiple=True, metavar="PATH", type=FILE,
    help="Treat this mounted path as data: send none of its files, now or later.",
)  # fmt: skip


class StackInputs(NamedTuple):
    """The files of a stack, and how to read them. ``as_compose`` is None for "as last time".

    ``existing`` has the stack's services, or is None if no cluster was asked. Paths start at
    ``folder``, by default that of the first file. ``environ`` overrides the env files.
    ``send`` and ``no_send`` are mounted paths whose files are sent from now on, or never again.
    ``image_volumes`` has, by service, the ``VOLUME``s of images that the cluster has yet to get.
    """

    files: Sequence[str]
    env_files: Sequence[str] = ()
    profiles: Sequence[str] = ()
    build: bool = False
    as_compose: bool | None = None
    existing: Mapping[str, EditableService] | None = None
    folder: str = ""
    environ: Mapping[str, str] = os.environ
    #: The caller chooses the builds afterwards, with :func:`load_builds`.
    builds_later: bool = False
    send: Sequence[str] = ()
    no_send: Sequence[str] = ()
    locate: Locator = str
    image_volumes: Mapping[str, Sequence[str]] = {}
    #: The file that holds standard input.
    stdin_copy: str = ""
    #: The short names of the services to deploy, if the inputs of the others may be missing.
    only: Collection[str] | None = None
    #: Those of them that keep the mounts which they have, as in a restart.
    kept: Collection[str] = ()
    #: The option ``--pull``. By default, each service's ``pull_policy`` counts.
    pull: str = "policy"
    #: The files and their paths are on the machine from which an import takes them.
    is_imported: bool = False


class LoadedStack(NamedTuple):
    """A loaded stack: its objects, its merged YAML, the data of secrets and configs, its builds.

    Without ``--build``, ``unbuilt`` has the full names of the images with ``build:``. Of those,
    the ``unnamed`` ones have no ``image:``, so that no registry has them. ``as_compose``: the
    stack is the rewrite of a Compose file. ``local_paths`` are the mounted paths that its files
    give from this machine's point of view, made absolute. ``rewrite_with`` repeats the rewrite
    with the ``VOLUME``s of each service's image, and also returns the lines that are new.
    """

    stack: Stack
    root: YamlNode
    data: list[bytes]
    builds: Mapping[str, ImageBuild]
    unbuilt: frozenset[str] = frozenset()
    unnamed: frozenset[str] = frozenset()
    as_compose: bool = False
    local_paths: Sequence[str] = ()
    rewrite_with: Callable[[ImageVolumes], tuple[Stack, list[str]]] | None = None
    #: Only if it was loaded to be deployed.
    checkout: Checkout | None = None
    #: Writes into the project's folder that its data is in the cluster.
    leave_notes: Callable[[], None] | None = None
    #: The files' other services, if the command deploys only some.
    left_out: Sequence[ServiceSpec] = ()
    #: Not printed yet, since only the deployment can tell whether they are needed.
    held_warnings: Sequence[Diagnostic] = ()

    def specs(self) -> list[ServiceSpec]:
        """The services' specs for reading. Those that are sent are the JSON in ``stack``."""
        return decode(self.stack.services, list[ServiceSpec])


def load_stack(
    app: App,
    sources: StackInputs,
    name: str,
    *,
    after: str,
    deploys: bool = False,
    has_name: bool = True,
) -> LoadedStack:
    """Load stack files and print their warnings. Prints any errors, then raises InvalidSpec.

    ``after`` is appended to the error message. Unreadable data of a secret or config is an error
    only with ``deploys``. With ``has_name``, the files can use the stack's name as a variable.
    """
    data: list[bytes] = []
    lacking: list[StackFileObject] = []
    decisions: list[str] = []
    rewrite_with = None
    note_writer = None
    as_compose = sources.as_compose
    if as_compose is None:
        existing = (sources.existing or {}).values()
        as_compose = is_compose_project(service.details.spec for service in existing)
    parse_option("the name of the stack", service_name, name)
    with report_stack_errors(app, after=after):
        project = read_project(sources._replace(as_compose=as_compose), name if has_name else "")
        if app.private_variables:
            written = project.as_written or project.root
            app.concealed_variables = quotable_values(written, name, app.private_variables)
        unneeded.forgive_env_files(project, name, sources.only)
        as_read = project
        project, builds = extract_builds(project, name) if sources.build else (project, {})
        project, unbuilt, unnamed = name_unbuilt(project, name)
        if sources.builds_later:  # or a warning would say that nothing is built
            project = project._replace(root=map_entries(project.root, "services", _without_build))
        # What stack config printed has its meaning already, whichever stack it is deployed to.
        is_printed = sources.as_compose is None and memory.is_rewritten(project.root)
        if sources.as_compose is None and not is_printed:
            _say_how_it_is_read(app, project, sources, is_remembered=as_compose)
        if as_compose and not is_printed:
            require_well_formed(project)
            facts = gather_facts(
                app, project, name, sources.existing, is_imported=sources.is_imported
            )
            facts = with_path_options(facts, sources.send, sources.no_send)
            if sources.existing is not None:
                facts = with_pull_option(app, facts, project, sources.pull)
            if sources.existing is not None and not deploys:
                facts = with_volumes_of_tags(app, facts, project)
                facts = replace(facts, silent_nodes=())  # what is only shown harms no volume
            facts = replace(facts, image_volumes={**facts.image_volumes, **sources.image_volumes})
            if deploys and sources.existing is not None and not sources.is_imported:
                if sources.only is not None:
                    facts = with_only(facts, project, set(sources.only) - set(sources.kept))
                facts = with_last_mounts(app, facts, project)
                require_own_data(app, project, facts)
                facts = LocalFiles(app, project, facts, volumes_in_use(sources.existing)).compare()
                note_writer = partial(leave_notes, app, project, facts)
            original = project
            project, decisions = rewrite_project(project, facts)
            rewrite_with = partial(_rewrite_again, app, original, facts, decisions, sources.only)
        elif sources.send or sources.no_send:
            raise UsageError(
                "--send and --no-send are for a Compose file", advice="add --as-compose"
            )
        else:
            project = with_pull_labels(app, project, asks_cluster=sources.existing is not None)

        def data_problems(converted: Stack) -> Sequence[Diagnostic]:
            payloads, problems = read_contents(converted, project)
            lacking.extend(unneeded.unreadable_files(converted, problems, name, sources.only))
            forgiven = {file.origin.path for file in lacking if file.origin}
            problems = [problem for problem in problems if problem.path not in forgiven]
            problems += certificate_problems(converted, payloads)
            data.extend(payloads)
            if deploys:
                return problems
            project.findings.warnings.extend(problems)
            return ()

        stack = validate_stack(project, name, data_problems, sources.only)
    data = [each for file, each in zip(stack.files, data, strict=True) if file not in lacking]
    stack = stack._replace(files=[file for file in stack.files if file not in lacking])
    held = _warn_or_hold(app, stack.warnings, sources, deploys=deploys)
    for line in decisions:
        app.note(line)
    as_compose = memory.is_rewritten(project.root)
    local_paths = [] if as_compose else [*mounted_paths(project)]
    checkout = None
    if deploys:
        checkout = read_checkout(as_read, name, stdin_copy=sources.stdin_copy)
    return LoadedStack(
        stack,
        project.root,
        data,
        builds,
        unbuilt,
        unnamed,
        as_compose,
        local_paths,
        rewrite_with,
        checkout,
        note_writer,
        held_warnings=held,
    )


def _warn_or_hold(
    app: App, warnings: Sequence[Diagnostic], sources: StackInputs, *, deploys: bool
) -> list[Diagnostic]:
    """Print the warnings about a file, and return those that depend on the running version."""
    held = []
    has_version = bool(sources.existing)
    for warning in warnings:
        app.explained.add(SpecNotice(warning.message, warning.cause, warning.about))
        shown = conceal(warning, app.private_variables)
        if has_version and (warning.service or (deploys and warning.variable)):
            held.append(shown)
        else:
            app.warn(shown.line)
    return held


def _say_how_it_is_read(
    app: App, project: Project, sources: StackInputs, *, is_remembered: bool
) -> None:
    if is_remembered:
        app.note("the files are read with --as-compose, as last time")
    elif not sources.existing and looks_like_compose(project):
        app.note(
            "this looks like a file for Docker Compose: with --as-compose, it runs as it does there"
        )


def _without_build(_name: str, service: YamlNode) -> YamlNode:
    return without_keys(service, "build")


def read_project(sources: StackInputs, name: str) -> Project:
    """Merge stack files; their mistakes are in the findings. Raises StackError."""
    return load_project(
        [*chain.from_iterable(map(_split_file_list, sources.files))],
        sources.environ,
        name=name,
        env_files=sources.env_files,
        profiles=sources.profiles,
        folder=sources.folder,
        locate=sources.locate,
        includes_pass_variables=bool(sources.as_compose),
    )


def with_stored_dotenv(
    app: App, sources: StackInputs, stack: str, turns: StackTurns | None
) -> StackInputs:
    folder = folder_of(_split_file_list(sources.files[0])[0])
    return sources._replace(locate=dotenv_locator(app, stack, turns, folder))


def load_builds(app: App, sources: StackInputs, name: str) -> dict[str, ImageBuild]:
    """The builds of a stack that was loaded without them. Raises InvalidSpec."""
    with report_stack_errors(app, after="nothing was built."):
        project, builds = extract_builds(read_project(sources, name), name)
        if project.findings.problems:
            raise StackError(project.findings.problems)
    return builds


def _rewrite_again(
    app: App,
    project: Project,
    facts: ComposeFacts,
    said: list[str],
    only: Collection[str] | None,
    volumes: ImageVolumes,
) -> tuple[Stack, list[str]]:
    facts = replace(facts, image_volumes={**volumes, **facts.image_volumes})
    with report_stack_errors(app, after="nothing was deployed."):
        project, decisions = rewrite_project(project._replace(findings=Diagnostics()), facts)
        stack = validate_stack(project, facts.stack, only=only)
    return stack, [line for line in decisions if line not in said]


def _split_file_list(files: str) -> list[str]:
    """Split ``a.yml,b.yml`` into two files as Docker's client does, unless that file exists."""
    parts = [file for file in files.split(",") if file]
    return [files] if not parts or Path(files).exists() else parts


@contextmanager
def report_stack_errors(app: App, *, after: str) -> Generator[None]:
    """Print each problem of a StackError with its position, then raise InvalidSpec."""
    try:
        yield
    except StackError as error:
        for problem in error.problems:
            text = conceal(problem, app.private_variables).render()
            console.echo(_highlight(app, app.concealed(text)), err=True)
        raise InvalidSpec(
            f"{error.message}, {after}", advice="correct the file; the lines above say where"
        ) from error


def _highlight(app: App, text: str) -> str:
    head, newline, rest = text.partition("\n")
    return console.join(app.colorize(head, "red", err=True), newline, rest)


class _ReadingOptions(TypedDict):
    env_files: tuple[str, ...]
    profiles: tuple[str, ...]
    as_compose: bool | None


@click.command(epilog=example("swarmlet stack validate shop.yml"))
@click.argument("file", nargs=-1, type=FILE)
@click.option(
    "-c", "--compose-file", "more", multiple=True, metavar="FILE", type=FILE,
    help="Stack file, as in stack deploy.",
)  # fmt: skip
@ENV_FILE
@click.option("--build", is_flag=True, help="Check build: too, as stack deploy --build does.")
@PROFILE
@AS_COMPOSE
@pass_app
def validate(
    app: App,
    /,
    file: tuple[str, ...],
    more: tuple[str, ...],
    *,
    build: bool,
    **how: Unpack[_ReadingOptions],
) -> None:
    """Check stack files without a cluster. Several files are merged into one stack."""
    if not (files := (*file, *more)):
        raise click.UsageError("Missing argument 'FILE...'.")
    loaded = load_stack(
        app, StackInputs(files, build=build, **how), UNNAMED, after="nothing would be deployed"
    )
    # A deployment gets these from the cluster, which also knows its nodes and its default.
    for warning in volume_warnings(loaded.root, loaded.stack, UNNAMED):
        app.warn(warning.line)
    app.note(f"valid: {count_of(len(loaded.stack.services), 'service')}")


@click.command(
    epilog=example(
        "swarmlet stack config -c shop.yml",
        "swarmlet --format json stack config -c shop.yml -c production.yml shop",
    )
)
@STACK_FILES
@ENV_FILE
@PROFILE
@AS_COMPOSE
@click.argument("name", default="")
@pass_app
def config(
    app: App, /, files: tuple[str, ...], name: str, **given: Unpack[_ReadingOptions]
) -> None:
    """Show the merged stack file, with variables filled in and profiles applied.

    With --format json: the services of the stack NAME, in the form of the API.

    With --as-compose: the ordinary stack file that a Compose file becomes. If the stack NAME
    exists, the earlier decisions about its data apply.
    """
    sources = StackInputs(files, **given)
    if name and sources.as_compose:
        sources = sources._replace(existing=_existing_services(app, name))
    if sources.existing is not None:
        sources = with_stored_dotenv(app, sources, name, read_turns(app, name))
    loaded = load_stack(app, sources, name or UNNAMED, after="nothing to show", has_name=bool(name))
    if app.style == "json":
        app.out_document(json.dumps(loaded.stack.services, indent=4, ensure_ascii=False))
    else:
        app.out_document(dump_stack(loaded.root).rstrip())


def _existing_services(app: App, stack: str) -> dict[str, EditableService] | None:
    """The services of a stack; None, with a warning, if no cluster tells."""
    try:
        return editable_services(app, stack)
    except SwarmletError as error:
        app.warn(f"{stack} is shown as a new stack: {error.message}")
        return None


# --- data of secrets and configs ----------------------------------------------------------------
# The client reads this data before it creates anything. Data is immutable in the cluster, so each
# content gets its own object, whose name ends with a digest. Services switch to it by an update.

#: The length of that digest in bytes. It only has to distinguish the versions of one file.
_DIGEST: Final = 5


def read_contents(stack: Stack, project: Project) -> tuple[list[bytes], list[Diagnostic]]:
    """Read the data of secrets and configs (b"" for external ones); also return all problems."""
    payloads = []
    problems = []
    placed = _placed_archives(stack)
    for file in stack.files:
        data = b""
        if file.origin is not None:
            try:
                data = _read_data(file.origin, project, is_placed=file.name in placed)
            except BadValue as error:
                messages = [": ".join(filter(None, (error.message, error.why)))]
                if is_path_volume(file.name):
                    messages[0] += _way_for_data(file.origin.text, file.name)
            else:
                messages = _file_refusals(file, data)
            problems += [Diagnostic(file.origin.mark, file.origin.path, text) for text in messages]
        payloads.append(data)
    return payloads, problems


def _placed_archives(stack: Stack) -> set[str]:
    """The names of the secrets and configs that have the target of a volume."""
    names = set()
    for spec in stack.services:
        container = spec["TaskTemplate"]["ContainerSpec"]
        targets = {mount["Target"] for mount in container.get("Mounts") or ()}
        for kind in (SECRET, CONFIG):
            references = container.get(kind.field) or ()
            names |= {each[kind.name] for each in references if each["File"]["Name"] in targets}
    return names


def _way_for_data(path: str, volume: str) -> str:
    typed = shlex.quote(os.path.relpath(path))
    as_it_is = "--no-unpack " if is_tar_name(path) else ""
    return (
        "; to deploy it with each release, copy it into the image in a Dockerfile; "
        f"if it is data, deploy with --no-send {typed}; "
        "to copy it to the cluster, let an admin first run: "
        f"swarmlet volume restore {as_it_is}--upload {typed} {volume}"
    )


def desired_files(files: Sequence[StackFileObject], data: Sequence[bytes]) -> list[DesiredFile]:
    return [
        _desired_object(file, payload)
        if file.origin
        else DesiredFile(file.kind, file.name, file.name)
        for file, payload in zip(files, data, strict=True)
    ]


def _read_data(origin: DataSource, project: Project, *, is_placed: bool) -> bytes:
    """Read inline content, a file, a folder or an environment variable. Raises BadValue."""
    if origin.source == PACK:
        return packing.pack_path(project.locate(origin.text), origin.without, is_placed=is_placed)
    if origin.source == "content":
        return origin.text.encode()
    if origin.source == "file":
        return read_data(project.locate(origin.text))
    variables = project.file_variables.get(origin.mark.source.name, project.variables)
    if origin.text not in variables:
        raise BadValue(f"the variable {origin.text} is not set")
    return os.fsencode(variables[origin.text])  # the environment's own bytes


def _desired_object(file: StackFileObject, data: bytes) -> DesiredFile:
    name = file.name
    labels = dict(file.labels)
    if not file.fixed:
        name = f"{name}.{content_digest(file, data)}"
        labels[VERSION_LABEL] = file.name
    body = create_body(name, data, labels, file.driver)
    return DesiredFile(file.kind, file.name, name, body, file.fixed, file.is_packed)


def content_digest(file: StackFileObject, data: bytes) -> str:
    """Hash the data of a secret or config, for the version suffix of its name.

    Names are visible to many, so a secret's digest uses scrypt: each guess costs an attacker 40 ms.
    """
    if file.origin and file.origin.source == PACK:
        data = packing.comparable_form(data)
    metadata = json.dumps([sorted(file.labels.items()), file.driver]).encode() + data
    if file.kind != SECRET:
        return hashlib.sha256(metadata).hexdigest()[: 2 * _DIGEST]
    salt = file.name.encode()
    return hashlib.scrypt(metadata, salt=salt, n=2**14, r=8, p=1, dklen=_DIGEST).hex()


def _file_refusals(file: StackFileObject, data: bytes) -> list[str]:
    """Validate a secret or config as the cluster would, and return the problems."""
    name = file.name if file.fixed else f"{file.name}.{'0' * 2 * _DIGEST}"
    driver = Driver(name=file.driver) if file.driver else None
    if file.kind == SECRET:
        problems = secret_problems(SecretSpec(name=name, templating=driver), data)
    else:
        problems = config_problems(ConfigSpec(name=name, templating=driver), data)
    return [str(problem) for problem in problems]
