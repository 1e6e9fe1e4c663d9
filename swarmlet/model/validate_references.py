"""Are a container's secrets and configs sound? Whether they are there, the state machine knows."""

from typing import Final

from swarmlet.model.files import path_of
from swarmlet.model.problems import NOT_YET, FieldProblem, FieldProblems, problem_if
from swarmlet.model.specs import ConfigReference, ContainerSpec, FileTarget, SecretReference

#: The last identifier of a user or a group; the next one means nobody (chown(2)).
_ID_MAX: Final = 2**32 - 2

#: A FileMode of Go has 32 bits.
MODE_MAX: Final = 2**32 - 1


def file_problems(path: str, container: ContainerSpec) -> FieldProblems:
    """Everything that is wrong with a container's secrets and configs."""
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
    yield from problem_if(
        not file.name, "", f"malformed file {kind} reference, invalid target file name provided"
    )
    yield from problem_if(
        "\0" in file.name or file.name.endswith(("/", "/.", "/..")) or file.name in {".", ".."},
        f"{path}.Name",
        f'"{file.name[:200]}" is not the name of a file',
    )
    for field, text in (("UID", file.uid), ("GID", file.gid)):
        is_valid = not text or (text.isascii() and text.isdigit() and int(text[:20]) <= _ID_MAX)
        yield from problem_if(not is_valid, f"{path}.{field}", f'"{text[:40]}": a number is needed')
    yield from problem_if(not 0 <= file.mode <= MODE_MAX, f"{path}.Mode", f"cannot be {file.mode}")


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
    """Two things in one place: the engine would refuse them, or hide one."""
    targets = {mount.target.rstrip("/") for mount in container.mounts}
    references: list[SecretReference | ConfigReference] = [*container.secrets, *container.configs]
    for reference in references:
        path = path_of(reference)
        kind = "Secrets" if isinstance(reference, SecretReference) else "Configs"
        yield from problem_if(path in targets, f"{prefix}.{kind}", f"duplicate mount point: {path}")
        targets.add(path)
