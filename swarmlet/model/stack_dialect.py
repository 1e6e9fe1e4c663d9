"""Whether a stack is a Compose project, and how advice spells a command for it."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from swarmlet.model.labels import Label
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.specs import ServiceSpec, stack_of

#: The verbs of ``stack`` that ``compose`` calls otherwise.
_IN_COMPOSE: Final = {"rm": "down", "services": "ps"}

#: The same for ``service``.
_FOR_ONE_SERVICE: Final = {"update --force": "restart", "rm": "rm --stop", "ps": "ps --all"}

#: Under ``compose``, these also send the mounted files of the reader's folder, which may be another
#: project's, or those that a rollback has just undone. The commands of the top level do not.
_SENDS_FILES: Final = frozenset({"start", "restart"})


def is_compose_project(deployed: Iterable[ServiceSpec]) -> bool:
    """Whether a stack with these services was last read as Compose reads it."""
    specs = list(deployed)
    # A rollback leaves jobs as they are, so their labels may be those of the version it undid.
    witnesses = [spec for spec in specs if not spec.is_job] or specs
    return any(AS_COMPOSE_LABEL in spec.labels for spec in witnesses)


def stack_command(stack: str, deployed: Iterable[ServiceSpec], words: str) -> str:
    """A command such as ``rollback --to 3``, in the dialect in which the stack was deployed.

    It names the project, so that it cannot hit another one in the reader's folder.
    """
    if not is_compose_project(deployed):
        return f"swarmlet stack {words} {stack}"
    if words in _SENDS_FILES:
        return f"swarmlet {words} {stack}"
    return f"swarmlet compose -p {stack} {_IN_COMPOSE.get(words, words)}"


def failed_rollback_advice(stack: str, deployed: Sequence[ServiceSpec]) -> str:
    """The advice that the error and ``status`` give after a stack's rollback has failed.

    It names no version, because each could replace the tasks that still serve: the rollback's
    target has just failed, and the undone version may be broken, or unable to read the data.
    """
    history = stack_command(stack, deployed, "history")
    rollback = stack_command(stack, deployed, "rollback --to VERSION")
    return f"correct the cause, or choose another version from {history}; then run {rollback}"


def service_command(spec: ServiceSpec, words: str) -> str:
    """A command such as ``stop``, for one service in its stack's dialect. It needs no files."""
    if not _is_in_project(spec):
        return f"swarmlet service {words} {spec.name}"
    words = _FOR_ONE_SERVICE.get(words, words)
    return f"swarmlet {words} {spec.name}" if words in _SENDS_FILES else _for_member(spec, words)


def recreate_advice(spec: ServiceSpec) -> str:
    """The advised command that recreates a service's containers, or runs a job again."""
    by_hand = f"swarmlet service update --force {spec.name}"
    if not _is_in_project(spec):
        return by_hand
    # Compose's command needs the files, and whoever frees a disk may not have them.
    up = _for_member(spec, "up -d --force-recreate --no-deps")
    return f"in the project's folder, {up} (elsewhere, {by_hand})"


class Change(NamedTuple):
    """One change of a service: as options of ``service update``, and as an edit of its file."""

    options: str
    #: Such as ``set mem_limit``.
    edit: str


def label_change(values: Mapping[Label[Any], str]) -> Change:
    """The change that sets these labels, which a file has below ``deploy.x-swarmlet``."""
    options = " ".join(_option(label, value) for label, value in values.items())
    keys = ", ".join(_key(label, value) for label, value in values.items())
    return Change(options, f"set deploy: {{x-swarmlet: {{{keys}}}}}")


def constraint_removal(constraint: str) -> Change:
    options = f"--constraint-rm {shlex.quote(constraint)}"
    return Change(options, f"remove {constraint} from deploy.placement.constraints")


def change_advice(spec: ServiceSpec, change: Change) -> str:
    """Advice for a change: an edit of the service's Compose file, or else ``service update``."""
    return file_advice(spec, change.edit) or f"swarmlet service update {change.options} {spec.name}"


def file_advice(spec: ServiceSpec, edit: str) -> str:
    """How to change a service of a Compose project; "" for any other service.

    The next ``up`` would undo a change by hand. Without ``-p``, it might deploy production from the
    folder that also serves for staging.
    """
    if not _is_in_project(spec):
        return ""
    up = f"swarmlet compose -p {stack_of(spec)} up -d"
    return f"{edit} for {spec.name} in its Compose file, then in that folder: {up}"


def _is_in_project(spec: ServiceSpec) -> bool:
    return is_compose_project([spec]) and bool(stack_of(spec))


def _for_member(spec: ServiceSpec, words: str) -> str:
    stack = stack_of(spec)
    return f"swarmlet compose -p {stack} {words} {spec.name.removeprefix(f'{stack}_')}"


def _option(label: Label[Any], value: str) -> str:
    if not label.flag:
        return f"--label-add {label.name}={value}"
    if label.metavar:
        return f"{label.flag} {value}"
    return label.flag if value == "true" else label.flag.replace("--", "--no-", 1)


def _key(label: Label[Any], value: str) -> str:
    text = value if value.isalnum() else f'"{value}"'  # YAML refuses a bare @daily
    return f"{label.name.removeprefix('swarmlet.')}: {text}"
