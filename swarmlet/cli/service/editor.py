"""Lets the user change a service's spec in an editor, for ``service edit``."""

import copy
from collections.abc import Callable, Iterator
from typing import Final

import click
import msgspec
from msgspec import inspect

from swarmlet.cli.errors import BadValue, CliError, rewrite_docker_message
from swarmlet.display.cells import short_image
from swarmlet.errors import SwarmletError
from swarmlet.model.json_types import Json
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.plain_text import one_line

_HEAD: Final = """\
# Save and leave to update the service. Without a change, nothing happens.
# Times are nanoseconds, and sizes are bytes. A deployment of its stack undoes what you change here.
"""


class EditConflict(CliError):
    """A field has got another value in the cluster than in the editor."""

    code, exit_status = "conflict", 4


def edit_spec(stored: Json, write: Callable[[Json], None]) -> bool:
    """Edit a spec until ``write`` accepts it; False if the user has changed nothing.

    After an error the editor opens again, so that no work is lost. If the user then changes
    nothing, that error is raised.
    """
    shown = copy.deepcopy(stored)
    container = shown["TaskTemplate"]["ContainerSpec"]
    # With the digest in sight, a user would change the tag and still get the old image.
    container["Image"] = short_image(container["Image"])
    text = msgspec.yaml.encode(shown).decode()
    head = _HEAD
    refusal: SwarmletError | None = None
    while True:
        edited = _run_editor(head + text).removeprefix(head)
        if refusal and edited == text:
            raise refusal
        text = edited
        try:
            spec = _parse(text, shown)
            if spec in (None, shown):
                return False
            write(_with_digest(spec, stored))
        except SwarmletError as error:
            refusal = error
            reason = one_line(rewrite_docker_message(error.message))
            head = f"# Not saved: {reason}\n# To give up, leave without a change.\n"
        else:
            return True


def merge(opened: Json, edited: Json, current: Json, path: str = "") -> Json:
    """Apply an edit to a spec that may have changed since it was opened. Raises EditConflict.

    The edited spec alone would undo what another user or the autoscaler has done meanwhile.
    """
    if edited in (opened, current):
        return copy.deepcopy(current)
    if current == opened:
        return copy.deepcopy(edited)
    if not (isinstance(edited, dict) and isinstance(current, dict)):
        raise EditConflict(f"{path} has changed meanwhile; to save the rest, undo your edit of it")
    before = opened or {}
    merged = {
        key: merge(before.get(key), edited.get(key), current.get(key), f"{path}.{key}".lstrip("."))
        for key in {**current, **edited}
    }
    return {key: value for key, value in merged.items() if value is not None}


def _run_editor(text: str) -> str:
    try:
        return click.edit(text, extension=".yaml", require_save=False) or ""
    except click.ClickException as error:
        raise BadValue(
            "the editor has failed, so nothing was changed",
            why=error.message,
            advice="name your editor in the variable EDITOR",
        ) from error


def _parse(text: str, shown: Json) -> Json:
    """The spec in an edited text; None if that is empty. Raises BadValue."""
    try:
        spec = msgspec.to_builtins(msgspec.yaml.decode(text))
        if spec is None:
            return None
        image = msgspec.convert(spec, ServiceSpec).task_template.container.image
    except msgspec.MsgspecError as error:
        raise BadValue(" ".join(str(error).split())) from error
    if not image:
        raise BadValue("TaskTemplate.ContainerSpec.Image is missing")
    # The API skips a key that it does not know, so a typing error would pass for a change.
    kind = inspect.type_info(ServiceSpec)
    if unknown := set(_unknown_keys(spec, kind)) - set(_unknown_keys(shown, kind)):
        raise BadValue(f"a service has no {min(unknown)}")
    return spec


def _unknown_keys(value: Json, kind: inspect.Type) -> Iterator[str]:
    """The paths of the keys in ``value`` that its type does not have."""
    if isinstance(kind, inspect.UnionType):
        for choice in kind.types:
            yield from _unknown_keys(value, choice)
    elif isinstance(kind, inspect.VarTupleType) and isinstance(value, list):
        for element in value:
            yield from _unknown_keys(element, kind.item_type)
    elif isinstance(kind, inspect.StructType) and isinstance(value, dict):
        fields = {field.encode_name: field.type for field in kind.fields}
        for key, inner in value.items():
            if key in fields:
                yield from (f"{key}.{path}" for path in _unknown_keys(inner, fields[key]))
            else:
                yield key


def _with_digest(spec: Json, stored: Json) -> Json:
    """Give an edited spec the stored digest back, unless it names another image."""
    container = spec["TaskTemplate"]["ContainerSpec"]
    before = stored["TaskTemplate"]["ContainerSpec"]["Image"]
    if container["Image"] == short_image(before):
        container["Image"] = before
    return spec
