"""Finds a project's files, variables, profiles and name by the rules of Docker Compose. Pure."""

import posixpath
import re
from collections.abc import Callable, Sequence
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from swarmlet.model.quantities import quote_input
from swarmlet.stack.interpolation import PROJECT_NAME
from swarmlet.stack.variables import DOTENV, Environment

#: In place of a file's name.
STDIN: Final = "-"

#: Each list has the preferred name first.
FILE_NAMES: Final = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_STEMS: Final = ("compose", "docker-compose")
_ENDINGS: Final = ("yml", "yaml")

FILE_LIST: Final = "COMPOSE_FILE"
PROFILES: Final = "COMPOSE_PROFILES"
_TRUE: Final = ("1", "t", "true", "y", "yes")


class ProjectOptions(NamedTuple):
    """Compose's options ``-f``, ``-p``, ``--profile``, ``--env-file``, ``--project-directory``."""

    files: Sequence[str] = ()
    name: str = ""
    profiles: Sequence[str] = ()
    env_files: Sequence[str] = ()
    folder: str = ""


class Surroundings(NamedTuple):
    """Access to the folder, variables and files of the machine that has a project.

    The functions get absolute paths.
    """

    cwd: str
    environ: Environment
    is_file: Callable[[str], bool]
    #: The variables of env files; those that are given override them.
    read_variables: Callable[[Sequence[str], Environment], Environment]
    #: The last ``name:`` of Compose files, with these variables filled in; "" without one.
    read_name: Callable[[Sequence[str], Environment], str]


class FoundProject(NamedTuple):
    """A project; ``files`` is empty if only its name is known. All paths are absolute.

    ``variables`` has the values of the ``env_files`` too, and agrees with ``name`` and
    ``profiles``. ``passed_over`` are files with a name that counts, beside one that was preferred.
    """

    name: str
    folder: str
    files: tuple[str, ...]
    env_files: tuple[str, ...]
    profiles: tuple[str, ...]
    variables: Environment
    passed_over: tuple[str, ...] = ()
    #: The folder whose ``.env`` is read first, and wins over that of ``folder``.
    first_folder: str = ""


def find_project(options: ProjectOptions, around: Surroundings) -> FoundProject:
    """Find a project's files as Compose would, and ``compose.swarmlet.yml`` beside them.

    Raises ValueError.
    """
    files = [_absolute(file, around) for file in options.files]
    # The first .env may name the files. Their folder may have another, which adds to it.
    first_folder = _folder_of(options, files, around)
    env_files = _env_files(options, first_folder, around)
    variables = around.read_variables(env_files, {"PWD": around.cwd, **around.environ})
    files = files or _listed_files(variables, around)
    candidates = [] if files else _default_files(first_folder, around)
    files += [found[0] for found in candidates]
    folder = _folder_of(options, files, around)
    if more := [file for file in _env_files(options, folder, around) if file not in env_files]:
        variables = around.read_variables(more, variables)
        env_files += more
    if files and (own := _cluster_files(files[0], around)) and not {*own} & {*files}:
        files.append(own[0])
        candidates.append(own)
    listed_profiles = (name.strip() for name in variables.get(PROFILES, "").split(","))
    profiles = tuple(options.profiles or filter(None, listed_profiles))
    name = _name(options, files, folder, variables, around)
    return FoundProject(
        name=name,
        folder=folder,
        files=tuple(files),
        env_files=tuple(env_files),
        profiles=profiles,
        # With another project's name in it, a volume's name would lead to that project's data.
        variables={**variables, PROJECT_NAME: name, PROFILES: ",".join(profiles)},
        passed_over=tuple(file for found in candidates for file in found[1:]),
        first_folder=first_folder,
    )


def is_set(variables: Environment, name: str) -> bool:
    """Whether one of Compose's switches, such as ``COMPOSE_REMOVE_ORPHANS``, is on."""
    return variables.get(name, "").strip().lower() in _TRUE


def _absolute(path: str, around: Surroundings) -> str:
    if path == STDIN:
        return path
    if "://" in path or path.startswith("git@"):
        raise ValueError(f"a file of this machine is wanted, not {quote_input(path)}")
    if path.startswith("~/") and "HOME" in around.environ:
        path = around.environ["HOME"] + path[1:]
    return posixpath.normpath(posixpath.join(around.cwd, path))


def _folder_of(options: ProjectOptions, files: Sequence[str], around: Surroundings) -> str:
    if options.folder:
        return _absolute(options.folder, around)
    return next((posixpath.dirname(file) for file in files if file != STDIN), around.cwd)


def _env_files(options: ProjectOptions, folder: str, around: Surroundings) -> list[str]:
    named = options.env_files or around.environ.get("COMPOSE_ENV_FILES", "").split(",")
    if any(named):
        return [_absolute(file, around) for file in named if file]
    if is_set(around.environ, "COMPOSE_DISABLE_ENV_FILE"):
        return []
    return _existing(folder, [DOTENV], around)


def _listed_files(variables: Environment, around: Surroundings) -> list[str]:
    separator = variables.get("COMPOSE_PATH_SEPARATOR") or ":"
    listed = variables.get(FILE_LIST, "").split(separator)
    return [_absolute(file, around) for file in listed if file]


def _default_files(start: str, around: Surroundings) -> list[list[str]]:
    """The default Compose files in the nearest folder that has any, as lists of alternatives.

    The first list has the main files, and a second one the overrides, if there are any.
    """
    for folder in map(str, (start, *PurePosixPath(start).parents)):
        if files := _existing(folder, FILE_NAMES, around):
            overrides = _existing(folder, _names(_STEMS, "override"), around)
            return [files, overrides] if overrides else [files]
    return []


def _cluster_files(first: str, around: Surroundings) -> list[str]:
    """The files with settings for the cluster that go with a Compose file. Compose reads none."""
    if first == STDIN:
        return []
    path = PurePosixPath(first)
    # Another file of the folder, such as one for development, may have other services.
    stems = _STEMS if path.name in FILE_NAMES else [path.stem]
    return _existing(str(path.parent), _names(stems, "swarmlet"), around)


def _names(stems: Sequence[str], kind: str) -> list[str]:
    return [f"{stem}.{kind}.{ending}" for stem in stems for ending in _ENDINGS]


def _existing(folder: str, names: Sequence[str], around: Surroundings) -> list[str]:
    return list(filter(around.is_file, (posixpath.join(folder, name) for name in names)))


def _name(
    options: ProjectOptions,
    files: Sequence[str],
    folder: str,
    variables: Environment,
    around: Surroundings,
) -> str:
    if chosen := options.name or variables.get(PROJECT_NAME):
        if chosen != _normalized(chosen):
            raise ValueError(
                f"the project's name {quote_input(chosen)} must have only lower-case letters, "
                "digits, - and _, and begin with a letter or a digit"
            )
        return chosen
    if not files:
        raise ValueError(f"neither {folder} nor a folder above it has a {FILE_NAMES[0]}")
    written = around.read_name(files, variables)
    if name := _normalized(written) or _normalized(posixpath.basename(folder)):
        return name
    raise ValueError(f"the folder {folder} gives the project no name")


def _normalized(name: str) -> str:
    return re.sub(r"[^a-z0-9_-]", "", name.lower()).lstrip("_-")
