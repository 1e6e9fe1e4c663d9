"""``inspect --pretty``: a service, a secret or a config as readable text."""

from collections.abc import Mapping

from swarmlet.cli.common import ago, services
from swarmlet.display.cells import format_labels, format_mode, mode_of
from swarmlet.model import quantities
from swarmlet.model.api.docker.files import ApiFile
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.quantities import format_bytes
from swarmlet.model.specs import FileTarget, Mount, Resources, RestartPolicy
from swarmlet.runtime.plain_text import one_line


def describe_service(service: ApiService) -> list[str]:
    """Describe a service with one line for each field that is set."""
    spec = service.spec
    update = service.update_status
    template = service.spec.task_template
    container = template.container
    placement = template.effective_placement
    values = {
        "ID": service.id,
        "Name": spec.name,
        "Labels": format_labels(spec.labels),
        "Mode": format_mode(mode_of(spec)),
        "Replicas": str(spec.replicas) if spec.mode.replicated else "",
        "Update": f"{update.state} {update.message}".strip(),
        "Image": container.image,
        "Entrypoint": " ".join(container.command),
        "Command": " ".join(container.args),
        "Env": " ".join(container.env),
        "User": container.user,
        "Directory": container.dir,
        "Mounts": "; ".join(map(_format_mount, container.mounts)),
        "Secrets": ", ".join(
            _format_file(secret.secret_name, secret.file) for secret in container.secrets
        ),
        "Configs": ", ".join(
            _format_file(config.config_name, config.file) for config in container.configs
        ),
        "Constraints": ", ".join(placement.constraints),
        "Spread over": ", ".join(
            choice.spread.spread_descriptor for choice in placement.preferences if choice.spread
        ),
        "Max per node": str(placement.max_replicas or ""),
        "Limits": _format_resources(template.limits),
        "Reserved": _format_resources(template.reservations),
        "Restart": _format_restart_policy(template.restart_policy),
        "Ports": services.format_ports(service),
        "Routes": services.format_routes(service),
    }
    return _format_pairs(values)


def describe_file_object(obj: ApiFile) -> list[str]:
    """Describe a secret or a config, without its data."""
    spec = obj.spec
    values = {
        "ID": obj.id,
        "Name": spec.name,
        "Labels": format_labels(spec.labels),
        "Template": spec.templating.name if spec.templating else "",
        "Created": ago.describe_age(obj.created_at),
        "Updated": ago.describe_age(obj.updated_at),
    }
    return _format_pairs(values)


def _format_pairs(values: Mapping[str, str]) -> list[str]:
    return [one_line(f"{name + ':':<14}{value}") for name, value in values.items() if value]


def _format_file(name: str, target: FileTarget | None) -> str:
    return f"{name}->{target.name}" if target else name


def _format_mount(mount: Mount) -> str:
    mode = " read-only" if mount.read_only else ""
    return f"{mount.type or 'bind'} {mount.source}->{mount.target}{mode}"


def _format_resources(resources: Resources) -> str:
    parts = []
    if resources.nano_cpus:
        parts.append(f"{resources.nano_cpus / quantities.NANOS:g} CPUs")
    if resources.memory_bytes:
        parts.append(format_bytes(resources.memory_bytes))
    if resources.pids:
        parts.append(f"{resources.pids} processes")
    generic = (
        r.discrete_resource_spec or r.named_resource_spec for r in resources.generic_resources
    )
    parts += [f"{resource.kind}={resource.value}" for resource in generic if resource]
    return ", ".join(parts)


def _format_restart_policy(policy: RestartPolicy | None) -> str:
    if policy is None:
        return ""
    parts: list[str] = [policy.condition or "any"]
    if policy.delay is not None:
        parts.append(f"after {quantities.format_duration(policy.delay)}")
    if policy.max_attempts:
        parts.append(f"{policy.max_attempts} attempts")
    return ", ".join(parts)
