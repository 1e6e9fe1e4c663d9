"""``stack validate`` and ``stack config``; reading stack files for ``stack deploy``.

Here and nowhere else the command line imports PyYAML and jsonschema: they cost 0.2 s.
"""

import json
import os
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from swarmlet.cli import stack_data
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.options import ENV_FILE, FILE, PROFILE
from swarmlet.cli.problems import BadValue, InvalidSpec
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.load import YamlNode
from swarmlet.stack.plan import Stack, validate_namespace, validate_stack
from swarmlet.stack.problems import Diagnostic, StackError
from swarmlet.stack.project import load_project
from swarmlet.stack.resources import StackFileObject

Json = Any
#: The name that a stack has while its file is only checked.
UNNAMED: Final = "stack"


class StackInputs(NamedTuple):
    """What a stack is read from: files, and what decides how they are read."""

    files: Sequence[str]
    env_files: Sequence[str] = ()
    profiles: Sequence[str] = ()


class LoadedStack(NamedTuple):
    """What stack files stand for, their tree, and the data of each of the stack's files."""

    stack: Stack
    root: YamlNode
    data: list[bytes]


def load_stack(
    app: App,
    sources: StackInputs,
    name: str,
    *,
    after: str,
    deploys: bool = False,
    has_name: bool = True,
) -> LoadedStack:
    """Read stack files; prints every problem, then fails. Warns of the rest.

    ``after`` says what did not happen because of them. Data of secrets and configs that cannot be
    had is a problem for who ``deploys``; others may do without. Files can use the stack's name if
    ``has_name`` is set: the name is no placeholder.
    """
    data: list[bytes] = []
    try:
        validate_namespace(name)
    except ValueError as exc:
        raise BadValue(f"the name of the stack: {exc}") from exc
    with report_stack_errors(app, after=after):
        project = load_project(
            [*chain.from_iterable(map(_split_file_list, sources.files))],
            os.environ,
            name=name if has_name else "",
            env_files=sources.env_files,
            profiles=sources.profiles,
        )

        def data_problems(files: Sequence[StackFileObject]) -> Sequence[Diagnostic]:
            payloads, problems = stack_data.read_contents(files, project.variables)
            data.extend(payloads)
            if deploys:
                return problems
            project.findings.warnings.extend(problems)
            return ()

        stack = validate_stack(project, name, data_problems)
    for warning in stack.warnings:
        app.warn(warning.line)
        app.explained.add(warning.message)
    return LoadedStack(stack, project.root, data)


def _split_file_list(files: str) -> list[str]:
    """``a.yml,b.yml`` are two files for Docker's client, unless there is such a file."""
    parts = [file for file in files.split(",") if file]
    return [files] if not parts or Path(files).exists() else parts


@contextmanager
def report_stack_errors(app: App, *, after: str) -> Generator[None]:
    """Print every problem of stack files, each at its place, then fail with Unfit."""
    try:
        yield
    except StackError as error:
        for problem in error.problems:
            click.echo(_highlight(app, problem.render()), err=True, color=True)
        raise InvalidSpec(
            f"{error.message}, {after}", advice="correct the file; the lines above say where"
        ) from error


def _highlight(app: App, text: str) -> str:
    head, newline, rest = text.partition("\n")
    return app.colorize(head, "red", err=True) + newline + rest


@click.command(epilog=example("swarmlet stack validate shop.yml"))
@click.argument("file", nargs=-1, type=FILE)
@click.option(
    "-c", "--compose-file", "more", multiple=True, metavar="FILE", type=FILE,
    help="Stack file, as in stack deploy.",
)  # fmt: skip
@ENV_FILE
@PROFILE
@pass_app
def validate(
    app: App, /, file: tuple[str, ...], more: tuple[str, ...], **how: tuple[str, ...]
) -> None:
    """Check stack files without a cluster. Several files are merged into one stack."""
    if not (files := (*file, *more)):
        raise click.UsageError("Missing argument 'FILE...'.")
    loaded = load_stack(app, StackInputs(files, **how), UNNAMED, after="nothing would be deployed")
    count = len(loaded.stack.services)
    app.note(f"valid: {count} service{'s' if count != 1 else ''}")


@click.command(
    epilog=example(
        "swarmlet stack config -c shop.yml",
        "swarmlet --format json stack config -c shop.yml -c production.yml shop",
    )
)
@click.option(
    "-c", "--compose-file", "files", multiple=True, required=True, metavar="FILE", type=FILE,
    help="Stack file, or - for stdin. Several files are merged.",
)  # fmt: skip
@ENV_FILE
@PROFILE
@click.argument("name", default="")
@pass_app
def config(app: App, /, name: str, **given: tuple[str, ...]) -> None:
    """Show the merged stack file, with variables filled in and profiles applied.

    With --format json: the services of the stack NAME, in the form of the API.
    """
    loaded = load_stack(
        app, StackInputs(**given), name or UNNAMED, after="nothing to show", has_name=bool(name)
    )
    if app.style == "json":
        app.out(json.dumps(loaded.stack.services, indent=4, ensure_ascii=False))
    else:
        app.out(dump_stack(loaded.root).rstrip())
