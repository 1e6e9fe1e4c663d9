"""Finds where a container is not what the project's files say today.

The files may have been edited since ``up``, or a variable came from somebody's shell. Only names
are reported, since values may be passwords.
"""

import posixpath
from collections.abc import Iterator, Mapping
from typing import Final

from swarmlet.cli.swarm_import.core.project import ProjectContainer, source_of
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.json_types import Json
from swarmlet.model.naming import familiar_image_name
from swarmlet.model.secret_files import CONFIGS_AT, SECRETS_AT
from swarmlet.model.specs import ContainerSpec, ServiceSpec
from swarmlet.stack.compose.paths import is_path_volume

#: Docker's client adds these from its own settings, and Podman those after them.
_OF_THE_MACHINE: Final = frozenset(
    {"http_proxy", "https_proxy", "no_proxy", "ftp_proxy", "all_proxy"}
    | {"container", "hostname", "home", "term", "path"}
)

#: Labels that the tools add, and no file has.
_OF_THE_TOOLS: Final = ("com.docker.", "swarmlet.")


def drifted_keys(
    spec: ServiceSpec, container: ProjectContainer, image: Json, *, has_image_name: bool
) -> list[str]:
    """What differs between a service and its container. ``image`` is its image's ``Config``."""
    wanted = spec.task_template.container
    config = container.config
    keys = []
    if has_image_name and familiar_image_name(wanted.image) != familiar_image_name(config["Image"]):
        keys.append("image")
    keys += _program_keys(wanted, config, image)
    keys += (f"variable {name}" for name in _variables(wanted, config, image))
    for name, value in sorted(wanted.labels.items()):
        if not name.startswith(_OF_THE_TOOLS) and config["Labels"].get(name) != value:
            keys.append(f"label {name}")
    if not _has_ports(spec, container):
        keys.append("ports")
    return keys


def _program_keys(wanted: ContainerSpec, config: Json, image: Json) -> Iterator[str]:
    entrypoint = wanted.command or image.get("Entrypoint")
    # An entry point of the file switches the image's command off.
    command = wanted.args or (() if wanted.command else image.get("Cmd"))
    if _words(entrypoint, command) != _words(config.get("Entrypoint"), config.get("Cmd")):
        yield "command"
    if (wanted.user or image.get("User") or "") != (config.get("User") or ""):
        yield "user"
    folders = (wanted.dir or image.get("WorkingDir"), config.get("WorkingDir"))
    if len({posixpath.normpath(folder or "/") for folder in folders}) > 1:
        yield "working_dir"


def _words(entrypoint: Json, command: Json) -> list[str]:
    return [*filter(None, entrypoint or ()), *(command or ())]


def _variables(wanted: ContainerSpec, config: Json, image: Json) -> list[str]:
    of_files = _values(wanted.env)
    expected = _values(image.get("Env")) | of_files
    actual = _values(config.get("Env"))
    names = (name for name in expected.keys() | actual if expected.get(name) != actual.get(name))
    return sorted(n for n in names if n in of_files or n.lower() not in _OF_THE_MACHINE)


def _values(entries: Json) -> dict[str, str | None]:
    """Parse ``NAME=VALUE`` entries. A name without ``=`` is unset, and gets None."""
    parts = (entry.partition("=") for entry in entries or ())
    return {name: value if sign else None for name, sign, value in parts}


def _has_ports(spec: ServiceSpec, container: ProjectContainer) -> bool:
    """Whether the service publishes the numbers that the container was asked to publish."""
    if container.details["HostConfig"].get("NetworkMode") == "host":
        return True  # Compose ignores its ports
    bindings = container.details["HostConfig"].get("PortBindings") or {}
    asked = {(port, each["HostPort"]) for port, listed in bindings.items() for each in listed or ()}
    # The engine chooses from a range, or freely.
    chosen = {port for port, number in asked if not number.isdecimal() or number == "0"}
    published = {(f"{p.target_port}/{p.key[0]}", str(p.published_port)) for p in spec.ports}
    return all(port in chosen for port, _ in asked ^ published)


def drifted_mounts(
    spec: ServiceSpec, container: ProjectContainer, local: Mapping[str, str]
) -> list[str]:
    """The mounts in which a running container differs from its service in the files.

    ``local`` maps a target to its expected path in the project, or to "" if any will do.
    """
    wanted = dict(_mount_sources(spec.task_template.container)) | dict(local)
    actual = {target: source_of(mount) for target, mount in container.mounts.items()}
    targets = []
    for target in sorted(actual.keys() | wanted.keys()):
        source = actual.get(target, "")
        # An anonymous volume has a name in the cluster, or is one that an earlier image declared.
        if wanted.get(target) not in {"", source} and not ENGINE_ID.fullmatch(source):
            targets.append(f"mount {target}")
    return targets


def _mount_sources(wanted: ContainerSpec) -> Iterator[tuple[str, str]]:
    """Yield each mount's target and source; "" if the source cannot match Compose's."""
    for folder, references in ((SECRETS_AT, wanted.secrets), (CONFIGS_AT, wanted.configs)):
        for file in filter(None, (reference.file for reference in references)):
            yield posixpath.normpath(posixpath.join(folder, file.name)), ""
    for mount in wanted.mounts:
        target = posixpath.normpath(mount.target)
        if mount.type == "bind":
            yield target, posixpath.normpath(mount.source)
        elif mount.type == "volume":
            is_added = mount.read_only or is_path_volume(mount.source)
            yield target, "" if is_added else mount.source
