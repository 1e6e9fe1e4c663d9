"""Commands that a node runs in a task's container after its start, and before its stop."""

from typing import Final

import msgspec

from swarmlet.model.labels import Label, LabelGroup, Place
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import TaskSpec


class Hook(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A command to run in a container. An empty user or folder means that of the container."""

    command: tuple[str, ...]
    user: str = ""
    working_dir: str = ""


def _parse(text: str) -> tuple[Hook, ...]:
    try:
        hooks = msgspec.json.decode(text, type=tuple[Hook, ...])
    except msgspec.MsgspecError:
        hooks = ()
    if not hooks or not all(hook.command for hook in hooks):
        example = '[{"command": ["sync"], "user": "root"}]'
        raise ValueError(f"a list such as {example} is wanted, not {quote_input(text)}")
    return hooks


POST_START: Final = Label(
    "swarmlet.hooks.post-start",
    _parse,
    help="Commands in JSON that must succeed in a task before it serves. From post_start.",
    places=(Place.CONTAINER,),
    strict=True,
    since="0.6",
)
PRE_STOP: Final = Label(
    "swarmlet.hooks.pre-stop",
    _parse,
    help="Commands in JSON that run in a task before its stop signal. From pre_stop.",
    places=(Place.CONTAINER,),
    strict=True,
    since="0.6",
)

GROUP: Final = LabelGroup((POST_START, PRE_STOP))


def hooks_of(spec: TaskSpec, label: Label[tuple[Hook, ...]]) -> tuple[Hook, ...]:
    """The hooks that a label of the spec declares.

    There are none if the spec is empty, as for a container whose task the node does not know.
    """
    return label.get(spec.container_spec.labels, ()) if spec.container_spec else ()


def hook_labels(spec: TaskSpec) -> list[str]:
    """The labels of a spec's hooks."""
    return [label.name for label in (POST_START, PRE_STOP) if hooks_of(spec, label)]
