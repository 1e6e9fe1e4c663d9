"""The files and the commit from which a stack was deployed.

The client reports them, so no permission depends on them.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Final

import msgspec

from swarmlet.model.naming import STACK_LABEL, docker_name

DOTENV_SUFFIX: Final = ".swarmlet.env"

#: Stands for that config among the files of variables.
STORED_DOTENV: Final = "the cluster's .env"


class Commit(msgspec.Struct, rename=docker_name, frozen=True, kw_only=True, omit_defaults=True):
    """The Git commit of a project's folder."""

    #: The pattern keeps it from being an option of git on a colleague's machine.
    id: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{40,64}$")]
    #: In seconds since 1970.
    time: Annotated[int, msgspec.Meta(ge=0, le=2**62)] = 0
    #: Whether tracked files differed from it.
    is_edited: bool = False

    def __str__(self) -> str:
        return f"{self.id[:7]} with edits" if self.is_edited else self.id[:7]


class Origin(msgspec.Struct, rename=docker_name, frozen=True, kw_only=True, omit_defaults=True):
    """The files, variables and Git commit from which a stack or a service was deployed.

    It holds no values of variables, because clients with the role viewer can read it.
    """

    #: The stack files, by their paths from the project's folder.
    files: tuple[str, ...] = ()
    #: For a service: those of the files that say nothing about it.
    unrelated_files: tuple[str, ...] = ()
    #: The variables whose values made a difference, and the env files that were read.
    variables: tuple[str, ...] = ()
    commit: Commit | None = None


def dotenv_config(stack: str) -> str:
    """The name of the config that is read in place of a stack's ``.env``."""
    return stack + DOTENV_SUFFIX


def stack_of_dotenv(name: str, labels: Mapping[str, str]) -> str:
    """The stack whose ``.env`` the config with this name and these labels is; else ""."""
    # Only an admin can make a config outside of stacks. With a variable in a path, a deployer could
    # let an admin's command mount a host's folder, or send a file of that admin's machine.
    if STACK_LABEL in labels or not name.endswith(DOTENV_SUFFIX):
        return ""
    return name.removesuffix(DOTENV_SUFFIX)


def has_read_stored_dotenv(origins: Iterable[Origin | None]) -> bool:
    """Whether any of these versions has values from the cluster's ``.env``, in whichever field."""
    return any(origin and STORED_DOTENV in origin.variables for origin in origins)
