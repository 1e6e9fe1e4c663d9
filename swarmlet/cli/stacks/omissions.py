"""Compares a command's files and variables with those from which a service was deployed. Pure."""

from collections.abc import Collection, Sequence
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from swarmlet.model.origins import Origin
from swarmlet.stack.compose.discovery import FILE_LIST
from swarmlet.stack.inputs import ServiceInputs

_OVERRIDE: Final = ".override"
_CLUSTER: Final = ".swarmlet"
_ROLES: Final = (_OVERRIDE, _CLUSTER)


class FileChoice(NamedTuple):
    """The stack files of a command, named as in an :class:`.Origin`."""

    files: Sequence[str]
    #: Whether they were found by their usual names, and not named by anybody.
    is_default: bool
    #: The files of earlier deployments that exist on this machine.
    at_hand: Collection[str] = ()


def missing_files(earlier: Origin, choice: FileChoice) -> list[str]:
    """The stack files from which a service was last deployed, and which this command lacks.

    A new name stands for one that is gone: pipelines render files under temporary names.
    """
    new_roles = [_role(file) for file in choice.files if file not in earlier.files]
    missing = []
    for file in earlier.files:
        if file in choice.files or file in earlier.unrelated_files:
            continue
        # Else compose.yml would pass for the production.yml of a forgotten -f.
        is_forgotten = choice.is_default and file in choice.at_hand
        if _role(file) in new_roles and not is_forgotten:
            new_roles.remove(_role(file))
        else:
            missing.append(file)
    return missing


def unasked_overrides(earlier: Collection[Origin], choice: FileChoice) -> list[str]:
    """The override files that would be read by default, though the stack never used one."""
    used = (file for each in earlier for file in each.files if file not in each.unrelated_files)
    had_one = any(_role(file) == _OVERRIDE for file in used)
    if had_one or not earlier or not choice.is_default:
        return []
    return [file for file in choice.files if _role(file) == _OVERRIDE]


def missing_variables(
    earlier: Origin, inputs: ServiceInputs, dropped: Collection[str] = ()
) -> list[str]:
    """The variables that were set at the last deployment, are still used, and are now unset.

    ``dropped`` are those that the service's containers would no longer get.
    """
    lacking = inputs.lacking.union(dropped) if inputs.takes_dotenv else inputs.lacking
    return [name for name in earlier.variables if name in lacking and name not in inputs.given]


def is_left_out_knowingly(file: str, earlier: Origin, choice: FileChoice) -> bool:
    """Whether the user has chosen to leave out a file that an earlier deployment had.

    That is not so if this very command would read the file in another checkout.
    """
    if _role(file) == _CLUSTER:
        return False
    # Git often ignores an override, and the .env that lists the files.
    was_read_unasked = _role(file) == _OVERRIDE or FILE_LIST in earlier.variables
    return not (choice.is_default and was_read_unasked)


def _role(file: str) -> str:
    """The role that a file's name gives it, such as ``.override``; "" for an ordinary file.

    A developer's override does not stand for the file with the cluster's settings.
    """
    word = PurePosixPath(PurePosixPath(file).stem).suffix
    return word if word in _ROLES else ""
