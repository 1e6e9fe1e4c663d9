"""``secret`` and ``config``: shared commands; the data of a secret is never shown."""

import base64
import os
import re
import sys
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.labels import warn_of_ignored_labels
from swarmlet.cli.common.limited_access import require_allowed
from swarmlet.cli.common.options import (
    FILE,
    INSPECT_FORMAT,
    STACK,
    F,
    FilterValues,
    ObjectNameType,
    list_options,
    parse_pairs,
)
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.pretty import describe_file_object
from swarmlet.cli.common.removal import remove_object
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.errors import BadValue, NoSuchObject
from swarmlet.client.api import RemoteError, encode_filters, quote_segment
from swarmlet.client.objects import list_objects
from swarmlet.client.typed import decode
from swarmlet.errors import AlreadyExists, InvalidInput, SwarmletError
from swarmlet.model.api.docker.base import Created, Kind
from swarmlet.model.api.docker.files import ApiFile
from swarmlet.model.api.grants import Changes
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.origins import DOTENV_SUFFIX
from swarmlet.runtime import console
from swarmlet.stack.references import CONFIG, SECRET, FileObjectKind

COLUMNS: Final = (
    Column("ID", "ID", 4),
    Column("NAME", "Name", 0),
    Column("CREATED", "CreatedAt", 2),
    Column("UPDATED", "UpdatedAt", 3),
)
FILTERS: Final = ("id", "label", "name")

#: A size above the API's limits for both kinds. Reading stops here, since a device may be endless.
READ_LIMIT: Final = 2 * 1024 * 1024


def create_body(name: str, data: bytes, labels: Mapping[str, str], driver: str) -> Json:
    body = {"Name": name, "Labels": dict(labels), "Data": base64.b64encode(data).decode()}
    return body | ({"Templating": {"Name": driver}} if driver else {})


def read_data(file: str) -> bytes:
    """Read the data of a secret or config from a file, or from stdin for "-". Raises BadValue."""
    try:
        if file == "-":
            data = sys.stdin.buffer.read(READ_LIMIT)
        else:
            with Path(file).open("rb") as stream:
                data = stream.read(READ_LIMIT)
    except OSError as exc:
        raise BadValue(
            f"cannot read the file {file}",
            why=exc.strerror or str(exc),
            advice="data comes from a file or stdin (-), not from the command line",
        ) from exc
    if len(data) == READ_LIMIT:
        raise BadValue(f"{file} is too large", why="secrets have up to 500 KiB, configs 1000 KiB")
    return data


def resolve_references(app: App, spec: Json) -> None:
    """Add IDs to a spec's references to secrets and configs. Raises NoSuchObject."""
    container = spec["TaskTemplate"].get("ContainerSpec") or {}
    for kind in (SECRET, CONFIG):
        for reference in container.get(kind.field) or ():
            if not reference.get(kind.ident):
                stored = decode(get_file_object(app, kind, reference[kind.name]), ApiFile)
                reference |= {kind.ident: stored.id, kind.name: stored.spec.name}


def get_file_object(app: App, kind: FileObjectKind, name: str) -> Json:
    """Fetch a secret or a config by name or ID. Raises NoSuchObject."""
    stored = app.client.find(f"{kind.path}/{quote_segment(name)}")
    if stored is None:
        raise NoSuchObject(
            f"there is no {kind.noun} {name}",
            advice=f"swarmlet {kind.noun} create {name} FILE creates it",
        )
    return stored


@contextmanager
def _advising(kind: type[SwarmletError], advice: str) -> Generator[None]:
    """If the API answers with an error of ``kind`` that names no fix, give it ``advice``."""
    try:
        yield
    except RemoteError as error:
        if error.remote_code == kind.code:
            error.advice = error.advice or advice
        raise


def _backup_problem(data: bytes) -> str:
    """What would keep a secret with ``RESTIC_PASSWORD`` from working for backups; or "".

    The secret may also be meant for another program.
    """
    from swarmlet.model.volumes import backup_secrets  # noqa: PLC0415 - only a new secret needs it

    if not backup_secrets.has_password_line(data):
        return ""
    try:
        backup_secrets.given_values(data)
    except ValueError as exc:
        return str(exc)
    doubt = backup_secrets.doubt_about(data)
    return doubt and f"it can open a repository, but not create one: {doubt}"


def _create(kind: FileObjectKind) -> click.Command:
    @click.command(
        "create",
        help=f"Create a {kind.noun} from FILE or stdin.",
        epilog=example(
            f"swarmlet {kind.noun} create site ./site.{'key' if kind is SECRET else 'conf'}",
            f"generate | swarmlet {kind.noun} create --label team=shop token -",
        ),
    )
    @click.option(
        "-l", "--label", multiple=True, metavar="KEY=VALUE", help=f"Label of the {kind.noun}."
    )
    @click.option(
        "--template-driver",
        default="",
        metavar="golang",
        help="The data is a template, which is filled in for each task.",
    )
    @click.option(
        "--stack",
        metavar="STACK",
        type=STACK,
        help="Make it part of this stack: its deployers may use it, and stack rm removes it.",
    )
    @click.argument("name")
    @click.argument("file", default="-", type=FILE)
    @pass_app
    def create(
        app: App,
        name: str,
        file: str,
        *,
        label: tuple[str, ...],
        template_driver: str,
        stack: str | None,
    ) -> None:
        labels = parse_pairs("--label", label)
        if stack is not None and (not stack or labels.setdefault(STACK_LABEL, stack) != stack):
            raise BadValue(f"--stack is empty, or contradicts --label {STACK_LABEL}")
        if kind is SECRET and file == "-" and sys.stdin.isatty():
            data = console.prompt_hidden(name, twice=True).encode()
        else:
            if file == "-" and sys.stdin.isatty():
                app.note("type the data, then press ctrl-d on an empty line")
            data = read_data(file)
        body = create_body(name, data, labels, template_driver)
        way_out = "create one with another name"
        if kind is CONFIG and name.endswith(DOTENV_SUFFIX):
            way_out = f"remove it first: swarmlet config rm {name}"
            _warn_of_unused_dotenv(app, name, data, labels)
        with _advising(AlreadyExists, f"a {kind.noun} cannot change; {way_out}"):
            created = app.client.post(f"{kind.path}/create", body)
        warn_of_ignored_labels(app, labels, kind.noun)
        if kind is SECRET and (problem := _backup_problem(data)):
            app.warn(f"if this secret is for the backups of volumes: {problem}")
        app.out(decode(created, Created).id)

    return create


def _warn_of_unused_dotenv(app: App, name: str, data: bytes, labels: Mapping[str, str]) -> None:
    """Say what deployments will not take from a config that is named like a stack's ``.env``."""
    if STACK_LABEL in labels:
        app.warn(f"deployments read {name} only if an admin creates it, without --stack")
    else:
        _warn_of_doubtful_values(app, name, data)
    if re.search(rb"(?m)^(export )?COMPOSE_PROJECT_NAME\b", data):
        app.warn(
            "COMPOSE_PROJECT_NAME has no effect here, so a clone in another folder would deploy a "
            f"second stack; write name: {name.removesuffix(DOTENV_SUFFIX)} into the Compose file"
        )


def _warn_of_doubtful_values(app: App, name: str, data: bytes) -> None:
    """Give the warnings of later deployments now, to the admin who can correct the file."""
    from swarmlet.stack import problems, variables  # noqa: PLC0415 - it imports the YAML parser

    findings = problems.Diagnostics()
    with suppress(problems.StackError):  # the cluster refuses it, with the reason
        source, text = variables.stored_text(name, data)
        variables.parse_dotenv(source, text, os.environ, findings, defaults={})
    for finding in (*findings.problems, *findings.warnings):
        app.warn(finding.line)


def _ls(kind: FileObjectKind) -> click.Command:
    @click.command(
        "ls",
        help=f"List {kind.noun}s.",
        epilog=example(f"swarmlet {kind.noun} ls -f label=team=shop"),
    )
    @list_options(*FILTERS)
    @pass_app
    def ls(app: App, wanted: FilterValues) -> None:
        objects = list_objects(app.client, Kind(kind.path, ApiFile), encode_filters(**wanted))
        rows = [
            {
                "ID": obj.id,
                "Name": obj.spec.name,
                "CreatedAt": ago.describe_age(obj.created_at),
                "UpdatedAt": ago.describe_age(obj.updated_at),
            }
            for obj in sorted(objects, key=lambda f: f.spec.name)
        ]
        print_table(app, COLUMNS, rows, key="ID")

    return ls


def _names(kind: FileObjectKind) -> Callable[[F], F]:
    metavar, names = f"{kind.noun.upper()}...", ObjectNameType(kind.noun)
    return click.argument("names", nargs=-1, required=True, metavar=metavar, type=names)


def _inspect(kind: FileObjectKind) -> click.Command:
    @click.command(
        "inspect",
        help=f"Show details of {kind.noun}s" + (", without their data." if kind is SECRET else "."),
        epilog=example(f"swarmlet {kind.noun} inspect --pretty site"),
    )
    @_names(kind)
    @click.option("--pretty", is_flag=True, help="Show readable text instead of JSON.")
    @INSPECT_FORMAT
    @pass_app
    def inspect(app: App, names: tuple[str, ...], *, pretty: bool) -> None:
        objects = [get_file_object(app, kind, name) for name in names]
        if not pretty:
            print_objects(app, objects)
            return
        for obj in objects:
            _print_pretty(app, decode(obj, ApiFile))

    return inspect


def _print_pretty(app: App, obj: ApiFile) -> None:
    """Print a secret or a config as readable text; only a config has data to show."""
    for line in describe_file_object(obj):
        app.out(line)
    if obj.spec.data is not None:
        data = base64.b64decode(obj.spec.data)
        app.out("Data:")
        app.out_lines(data.splitlines(keepends=True))
        if not data:  # no config is empty
            app.note(f"the data of {obj.spec.name} is hidden from your role")


def _rm(kind: FileObjectKind) -> click.Command:
    @click.command(
        "rm", help=f"Remove {kind.noun}s.", epilog=example(f"swarmlet {kind.noun} rm site")
    )
    @_names(kind)
    @pass_app
    def rm(app: App, names: tuple[str, ...]) -> None:
        def remove(name: str) -> None:
            with _advising(InvalidInput, f"first deploy or update the services without {name}"):
                remove_object(app, app.client, kind.noun, name)

        is_secret = kind.noun == "secret"
        require_allowed(app, Changes(secrets=names) if is_secret else Changes(configs=names))
        for_each_name(app, names, remove)

    return rm


secret_create, config_create = map(_create, (SECRET, CONFIG))
secret_ls, config_ls = map(_ls, (SECRET, CONFIG))
secret_inspect, config_inspect = map(_inspect, (SECRET, CONFIG))
secret_rm, config_rm = map(_rm, (SECRET, CONFIG))
