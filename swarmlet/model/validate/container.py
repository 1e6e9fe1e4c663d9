"""Validates a container's spec. See :mod:`swarmlet.model.validate.specs`."""

import base64
import json
import re
from collections.abc import Sequence
from typing import Final

from swarmlet.model.field_errors import (
    NOT_YET,
    FieldProblem,
    FieldProblems,
    api_name,
    integer_problems,
    label_problems,
)
from swarmlet.model.naming import IMAGE_ID, VOLUME_NAME
from swarmlet.model.networks import is_ip_address
from swarmlet.model.quantities import LARGEST
from swarmlet.model.specs import (
    AppArmor,
    ContainerSpec,
    DnsConfig,
    GenericResource,
    HealthConfig,
    Mount,
    Privileges,
    ResourceRequirements,
    Resources,
    Seccomp,
)
from swarmlet.model.template_expansion import is_template, template_problems
from swarmlet.model.validate.secrets import MODE_MAX, file_problems

#: The smallest memory value: 4 MiB, swarmkit's bound, whose message clients match. The engine
#: itself refuses containers below 6 MiB (linuxMinMemory in daemon/container_linux.go).
_MEMORY_MIN: Final = 4 * 1024 * 1024

#: A thousandth of a core. The kernel's smallest quota (1 ms of 100 ms) is larger.
_CPU_MIN: Final = 1_000_000

_HEALTH_MIN: Final = 1_000_000  # the engine's minimumDuration: 1 ms

_IMAGE: Final = re.compile(
    r"(?:(?P<domain>[a-zA-Z0-9.-]+(?::[0-9]+)?|\[[0-9a-fA-F:]+\](?::[0-9]+)?)/)?"
    r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*)*"
    r"(?::[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?(?:@[A-Za-z][A-Za-z0-9+._-]*:[0-9a-fA-F]{32,})?"
)

_SIGNAL: Final = re.compile(r"[0-9]{1,2}|(SIG)?[A-Z][A-Z0-9]*([+-][0-9]{1,2})?", re.IGNORECASE)


def container_problems(path: str, container: ContainerSpec) -> FieldProblems:
    yield from _image(path, container.image)
    yield from label_problems(f"{path}.Labels", container.labels)
    yield from _unsupported_fields(path, container)
    yield from _mounts(f"{path}.Mounts", container.mounts)
    yield from file_problems(path, container)
    yield from _health(f"{path}.Healthcheck", container.healthcheck)
    yield from integer_problems(path, container, "stop_grace_period")
    yield from _name_servers(f"{path}.DNSConfig", container.dns_config)
    yield from _variables(f"{path}.Env", container.env)
    yield from _settings(path, container)
    yield from _security(f"{path}.Privileges", container.privileges)


def _image(path: str, image: str) -> FieldProblems:
    if not image:
        yield FieldProblem(f"{path}.Image", "image reference must be provided")
    elif not (_IMAGE.fullmatch(image) or IMAGE_ID.fullmatch(image)) or len(image) > 4096:
        yield FieldProblem(f"{path}.Image", f'"{image[:200]}" is not a valid repository/tag')


def _unsupported_fields(path: str, container: ContainerSpec) -> FieldProblems:
    if container.isolation not in {"", "default"}:
        yield FieldProblem(
            f"{path}.Isolation",
            f'"{container.isolation[:40]}" exists only on Windows, and nodes of swarmlet run Linux',
        )
    yield from template_problems(path, container)
    privileges = container.privileges
    if privileges is not None and privileges.credential_spec is not None:
        yield FieldProblem(f"{path}.Privileges.CredentialSpec", f"credential specs are {NOT_YET}")


def _name_servers(path: str, config: DnsConfig | None) -> FieldProblems:
    for i, server in enumerate(config.nameservers if config else ()):
        if not is_ip_address(server):
            yield FieldProblem(
                f"{path}.Nameservers[{i}]", f'"{server[:80]}": a name server needs an IP address'
            )


def _variables(path: str, env: Sequence[str]) -> FieldProblems:
    for i, entry in enumerate(env):
        if not entry or entry[0] == "=" or "\0" in entry:
            yield FieldProblem(f"{path}[{i}]", "a variable needs a name")


def _settings(path: str, container: ContainerSpec) -> FieldProblems:
    for i, line in enumerate(container.hosts):
        if len(line.replace(":", " ", 1).split()) < 2:
            yield FieldProblem(f"{path}.Hosts[{i}]", f'"{line}": ADDRESS NAME... is needed')
    if container.stop_signal and not _SIGNAL.fullmatch(container.stop_signal):
        yield FieldProblem(f"{path}.StopSignal", f'invalid signal: "{container.stop_signal[:40]}"')
    for i, ulimit in enumerate(container.ulimits):
        if not ulimit.name or (ulimit.hard != -1 and ulimit.soft > ulimit.hard):
            yield FieldProblem(f"{path}.Ulimits[{i}]", "needs a name, and soft <= hard")
    hostname = container.hostname
    if not is_template(hostname) and (len(hostname) > 63 or " " in hostname):
        yield FieldProblem(f"{path}.Hostname", f'"{hostname[:80]}" is not a host name')
    if container.dir and not container.dir.startswith("/"):
        yield FieldProblem(f"{path}.Dir", "must be absolute")
    if not -1000 <= container.oom_score_adj <= 1000:
        yield FieldProblem(f"{path}.OomScoreAdj", "must be between -1000 and 1000")


def _security(path: str, privileges: Privileges | None) -> FieldProblems:
    seccomp = (privileges and privileges.seccomp) or Seccomp()
    if seccomp.mode not in {"", "default", "unconfined", "custom"}:
        yield FieldProblem(
            f"{path}.Seccomp.Mode", f'"{seccomp.mode}": default, unconfined or custom is needed'
        )
    if seccomp.mode == "custom" and not _is_profile(seccomp.profile):
        yield FieldProblem(f"{path}.Seccomp.Profile", "a custom profile must be JSON in base64")
    if seccomp.mode != "custom" and seccomp.profile:
        yield FieldProblem(f"{path}.Seccomp.Profile", "a profile needs the mode custom")
    apparmor = (privileges and privileges.app_armor) or AppArmor()
    if apparmor.mode not in {"", "default", "disabled"}:
        yield FieldProblem(
            f"{path}.AppArmor.Mode", f'"{apparmor.mode}": default or disabled is needed'
        )


def _is_profile(text: str) -> bool:
    try:
        return isinstance(json.loads(base64.b64decode(text, validate=True)), dict)
    except (ValueError, RecursionError):
        return False


def _mounts(path: str, mounts: Sequence[Mount]) -> FieldProblems:
    targets: set[str] = set()
    for i, mount in enumerate(mounts):
        yield from _mount(f"{path}[{i}]", mount)
        target = mount.target.rstrip("/")
        if target and target in targets:
            yield FieldProblem(f"{path}[{i}]", f"duplicate mount point: {target}")
        targets.add(target)


def _mount(path: str, mount: Mount) -> FieldProblems:
    # Named pipes are for Windows: the service stays pending.
    if mount.type != "npipe" and not mount.target.startswith("/"):
        yield FieldProblem(
            f"{path}.Target", f'invalid mount target, must be an absolute path: "{mount.target}"'
        )
    if mount.type in {"cluster", "image"}:
        yield FieldProblem(f"{path}.Type", f"{mount.type} is {NOT_YET}")
    kind = mount.type or "bind"
    if mount.type == "tmpfs" and mount.source:
        yield FieldProblem(f"{path}.Source", "a tmpfs has no source")
    has_fixed_name = mount.type == "volume" and mount.source and not is_template(mount.source)
    if has_fixed_name and not VOLUME_NAME.fullmatch(mount.source):
        yield FieldProblem(f"{path}.Source", f'invalid volume name: "{mount.source}"')
    for other, options in (
        ("bind", mount.bind_options),
        ("volume", mount.volume_options),
        ("tmpfs", mount.tmpfs_options),
    ):
        if options is not None and other != kind:
            yield FieldProblem(path, f"{other} options need a mount of type {other}")
    yield from integer_problems(f"{path}.TmpfsOptions", mount.tmpfs_options, "size_bytes")
    mode = mount.tmpfs_options.mode if mount.tmpfs_options else 0
    if not 0 <= mode <= MODE_MAX:
        yield FieldProblem(f"{path}.TmpfsOptions.Mode", f"cannot be {mode}")


def mount_warnings(mounts: tuple[Mount, ...]) -> list[str]:
    """Warnings for mounts that the API accepts and every engine refuses."""
    return [
        f"TaskTemplate.ContainerSpec.Mounts[{i}].Source: {reason}; no task can start"
        for i, mount in enumerate(mounts)
        if (reason := _mount_error(mount))
    ]


def _mount_error(mount: Mount) -> str:
    if mount.type == "volume" and len(mount.source) == 1:
        return "volume name is too short, names should be at least two alphanumeric characters"
    is_path = mount.source.startswith("/") or is_template(mount.source)
    if (mount.type or "bind") == "bind" and not is_path:
        return f'invalid bind mount source, must be an absolute path: "{mount.source}"'
    return ""


def _health(path: str, health: HealthConfig | None) -> FieldProblems:
    if health is None:
        return
    for field in ("interval", "timeout", "start_period", "start_interval"):
        value, name = getattr(health, field), api_name(health, field)
        if value != 0 and not _HEALTH_MIN <= value <= LARGEST:
            yield FieldProblem(f"{path}.{name}", f"{name} in HealthConfig cannot be less than 1ms")
    if health.retries < 0:
        yield FieldProblem(f"{path}.Retries", "Retries in HealthConfig cannot be negative")
    kind, command = health.test[:1], health.test[1:]
    if kind and kind[0] not in {"NONE", "CMD", "CMD-SHELL"}:
        yield FieldProblem(
            f"{path}.Test",
            f'unknown health check type "{"".join(kind)}": NONE, CMD or CMD-SHELL is needed',
        )
    if kind in {("CMD",), ("CMD-SHELL",)} and not command:
        yield FieldProblem(f"{path}.Test", "a command is needed")


def resource_problems(path: str, needs: ResourceRequirements | None) -> FieldProblems:
    if needs is None:
        return
    for name, amounts in (("Limits", needs.limits), ("Reservations", needs.reservations)):
        if amounts is not None:
            yield from _amounts(f"{path}.{name}", amounts)
    if needs.limits is not None and needs.limits.generic_resources:
        yield FieldProblem(f"{path}.Limits.GenericResources", "can be reserved, not limited")
    swap, swappiness = needs.swap_bytes, needs.memory_swappiness
    if swap is not None and not -1 <= swap <= LARGEST:
        yield FieldProblem(f"{path}.SwapBytes", "needs a size, or -1 for no limit")
    if swap is not None and not (needs.limits and needs.limits.memory_bytes):
        yield FieldProblem(f"{path}.SwapBytes", "memory swap provided, but no memory-limit was set")
    if swappiness is not None and not -1 <= swappiness <= 100:
        yield FieldProblem(
            f"{path}.MemorySwappiness",
            f"invalid value {swappiness}: 0 to 100 is needed, or -1 for the host's own",
        )


def _amounts(path: str, amounts: Resources) -> FieldProblems:
    cpus, memory = amounts.nano_cpus, amounts.memory_bytes
    if cpus != 0 and not _CPU_MIN <= cpus <= LARGEST:
        yield FieldProblem(
            "", f"invalid cpu value {cpus / 1e9:g}: Must be at least {_CPU_MIN / 1e9:g}"
        )
    if memory != 0 and not _MEMORY_MIN <= memory <= LARGEST:
        yield FieldProblem("", f"invalid memory value {memory}: Must be at least 4MiB")
    if not -1 <= amounts.pids <= LARGEST:
        yield FieldProblem(f"{path}.Pids", "cannot be negative")
    for i, resource in enumerate(amounts.generic_resources):
        yield from _generic(f"{path}.GenericResources[{i}]", resource)


def _generic(path: str, resource: GenericResource) -> FieldProblems:
    spec = resource.discrete_resource_spec or resource.named_resource_spec
    if spec is None:
        yield FieldProblem(path, "a DiscreteResourceSpec or a NamedResourceSpec is needed")
        return
    if not spec.kind or any(c in spec.kind for c in "=\n\0"):
        yield FieldProblem(f"{path}.Kind", "needs a name")
    yield from integer_problems(path, resource.discrete_resource_spec, "value")
