"""Validates secrets and configs, and a container's references to them."""

import re
from typing import Final

from swarmlet.model.field_errors import NOT_YET, FieldProblem, FieldProblems, label_problems
from swarmlet.model.secret_files import is_unpacked, mount_at, path_of
from swarmlet.model.specs import (
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    Driver,
    FileTarget,
    SecretReference,
    SecretSpec,
)
from swarmlet.model.templates import LOOKUPS, BadTemplate, Template
from swarmlet.model.volumes.labels import is_local_volume

# --- secrets and configs ------------------------------------------------------------------------

#: Data must be smaller than this (swarmkit's MaxSecretSize and MaxConfigSize).
SECRET_BYTES: Final = 500 * 1024
CONFIG_BYTES: Final = 1000 * 1024

#: The only language of templates.
TEMPLATES: Final = "golang"

_NAME: Final = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_.-]{0,62}[a-zA-Z0-9])?")


def secret_problems(spec: SecretSpec, data: bytes) -> list[FieldProblem]:
    problems = [*_name(spec.name), *label_problems("Labels", spec.labels)]
    if spec.driver is not None:
        problems.append(FieldProblem("Driver", f"secret drivers are {NOT_YET}"))
    problems += _template_problems(spec.templating, data)
    return [*problems, *_size("secret", data, SECRET_BYTES)]


def config_problems(spec: ConfigSpec, data: bytes) -> list[FieldProblem]:
    return [
        *_name(spec.name),
        *label_problems("Labels", spec.labels),
        *_template_problems(spec.templating, data),
        *_size("config", data, CONFIG_BYTES),
    ]


def _name(name: str) -> FieldProblems:
    if not name:
        yield FieldProblem("", "name must be provided")
    elif not _NAME.fullmatch(name):
        yield FieldProblem(
            "",
            "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end "
            "character must be [a-zA-Z0-9]",
        )


def _template_problems(driver: Driver | None, data: bytes) -> FieldProblems:
    if driver is None:
        return
    if driver.name != TEMPLATES:
        text = f'"{driver.name[:40]}": {TEMPLATES} is needed'
        yield FieldProblem("Templating.Name", text)
        return
    try:
        Template(data.decode(), LOOKUPS)
    except UnicodeDecodeError:
        yield FieldProblem("Data", "a template must be UTF-8")
    except BadTemplate as exc:
        yield FieldProblem("Data", str(exc))


def _size(kind: str, data: bytes, limit: int) -> FieldProblems:
    if not 0 < len(data) < limit:
        yield FieldProblem("", f"{kind} data must be larger than 0 and less than {limit} bytes")


# --- references ---------------------------------------------------------------------------------
# The state machine checks that the secrets and configs exist.

#: The highest user or group ID; the next one means "unchanged" in chown(2).
_ID_MAX: Final = 2**32 - 2

#: A FileMode of Go has 32 bits.
MODE_MAX: Final = 2**32 - 1


def file_problems(path: str, container: ContainerSpec) -> FieldProblems:
    for i, secret in enumerate(container.secrets):
        yield from _secret(f"{path}.Secrets[{i}]", secret)
    for i, config in enumerate(container.configs):
        yield from _config(f"{path}.Configs[{i}]", config)
    secrets = [(secret.secret_name, secret.file) for secret in container.secrets]
    configs = [(config.config_name, config.file) for config in container.configs]
    conflicts = [*_conflicts("secret", secrets), *_conflicts("config", configs)]
    yield from conflicts
    if not conflicts:
        yield from _collisions(path, container)


def _secret(path: str, reference: SecretReference) -> FieldProblems:
    if not (reference.secret_id and reference.secret_name):
        yield FieldProblem("", "malformed secret reference")
    elif reference.file is None:
        yield FieldProblem("", "malformed secret reference, no target provided")
    else:
        yield from _target("secret", f"{path}.File", reference.file)


def _config(path: str, reference: ConfigReference) -> FieldProblems:
    if not (reference.config_id and reference.config_name):
        yield FieldProblem("", "malformed config reference")
    elif reference.runtime is not None:
        yield FieldProblem(f"{path}.Runtime", f"configs as credential specs are {NOT_YET}")
    elif reference.file is None:
        yield FieldProblem("", "malformed config reference, no target provided")
    else:
        yield from _target("config", f"{path}.File", reference.file)


def _target(kind: str, path: str, file: FileTarget) -> FieldProblems:
    if not file.name:
        yield FieldProblem(
            "", f"malformed file {kind} reference, invalid target file name provided"
        )
    if "\0" in file.name or file.name.endswith(("/", "/.", "/..")) or file.name in {".", ".."}:
        yield FieldProblem(f"{path}.Name", f'"{file.name[:200]}" is not the name of a file')
    for field, text in (("UID", file.uid), ("GID", file.gid)):
        is_valid = not text or (text.isascii() and text.isdigit() and int(text[:20]) <= _ID_MAX)
        if not is_valid:
            yield FieldProblem(f"{path}.{field}", f'"{text[:40]}": a number is needed')
    if not 0 <= file.mode <= MODE_MAX:
        yield FieldProblem(f"{path}.Mode", f"cannot be {file.mode}")


def _conflicts(kind: str, references: list[tuple[str, FileTarget | None]]) -> FieldProblems:
    owners: dict[str, str] = {}
    for name, file in references:
        target = file.name if file else ""
        if target and target in owners:
            yield FieldProblem(
                "",
                f"{kind} references '{owners[target]}' and '{name}' have a conflicting target: "
                f"'{target}'",
            )
        owners[target] = name


def _collisions(prefix: str, container: ContainerSpec) -> FieldProblems:
    """Mounts, secrets and configs with the same path: the engine would refuse or hide one."""
    targets = {mount.target.rstrip("/") for mount in container.mounts}
    files: set[str] = set()
    references: list[SecretReference | ConfigReference] = [*container.secrets, *container.configs]
    for reference in references:
        path = path_of(reference)
        kind = "Secrets" if isinstance(reference, SecretReference) else "Configs"
        mount = mount_at(container, path) if is_unpacked(reference) else None
        if path in files or (path in targets and mount is None):
            yield FieldProblem(f"{prefix}.{kind}", f"duplicate mount point: {path}")
        elif mount is not None and not is_local_volume(mount):
            yield FieldProblem(
                f"{prefix}.{kind}",
                f"an archive cannot be placed into the mount at {path}: that needs a named volume "
                "without a driver or options",
            )
        files.add(path)
