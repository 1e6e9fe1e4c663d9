"""``inspect --pretty``: a service, a secret or a config as readable text."""

from collections.abc import Mapping

from swarmlet.cli.common import ago, services
from swarmlet.client.api import Json
from swarmlet.model import quantities
from swarmlet.model.sizes import format_bytes
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.references import CONFIG, SECRET, FileObjectKind


def describe_service(service: Json) -> list[str]:
    """Describe a service with one line for each field that is set."""
    spec = service["Spec"]
    template = spec.get("TaskTemplate") or {}
    container = template.get("ContainerSpec") or {}
    placement = template.get("Placement") or {}
    status = service.get("UpdateStatus") or {}
    spread = [(p.get("Spread") or {}).get("SpreadDescriptor", "") for p in
              placement.get("Preferences") or ()]  # fmt: skip
    values = {
        "ID": service["ID"],
        "Name": spec["Name"],
        "Labels": _pairs(spec.get("Labels")),
        "Mode": services.format_mode(spec),
        "Replicas": ((spec.get("Mode") or {}).get("Replicated") or {}).get("Replicas", ""),
        "Update": f"{status.get('State', '')} {status.get('Message', '')}".strip(),
        "Image": container.get("Image", ""),
        "Entrypoint": " ".join(container.get("Command") or ()),
        "Command": " ".join(container.get("Args") or ()),
        "Env": " ".join(container.get("Env") or ()),
        "User": container.get("User", ""),
        "Directory": container.get("Dir", ""),
        "Mounts": "; ".join(_mount(m) for m in container.get("Mounts") or ()),
        "Secrets": _files(container, SECRET),
        "Configs": _files(container, CONFIG),
        "Constraints": ", ".join(placement.get("Constraints") or ()),
        "Spread over": ", ".join(spread),
        "Max per node": placement.get("MaxReplicas") or "",
        "Limits": _amounts((template.get("Resources") or {}).get("Limits")),
        "Reserved": _amounts((template.get("Resources") or {}).get("Reservations")),
        "Restart": _restart(template.get("RestartPolicy") or {}),
        "Ports": services.format_ports(service),
        "Routes": services.format_routes(service),
    }
    return _lines(values)


def describe_file_object(obj: Json) -> list[str]:
    """Describe a secret or a config, without its data."""
    spec = obj["Spec"]
    values = {
        "ID": obj["ID"],
        "Name": spec["Name"],
        "Labels": _pairs(spec.get("Labels")),
        "Template": (spec.get("Templating") or {}).get("Name", ""),
        "Created": ago.describe_age(obj["CreatedAt"]),
        "Updated": ago.describe_age(obj["UpdatedAt"]),
    }
    return _lines(values)


def _lines(values: Mapping[str, Json]) -> list[str]:
    return [
        one_line(f"{name + ':':<14}{value}") for name, value in values.items() if str(value) != ""
    ]


def _files(container: Json, kind: FileObjectKind) -> str:
    """List the secrets or configs of a container as ``name->file name``."""
    references = container.get(kind.field) or ()
    return ", ".join(
        f"{reference[kind.name]}->{(reference.get('File') or {}).get('Name')}"
        for reference in references
    )


def _pairs(labels: Json) -> str:
    return ", ".join(f"{key}={value}" for key, value in sorted((labels or {}).items()))


def _mount(mount: Json) -> str:
    mode = " read-only" if mount.get("ReadOnly") else ""
    return f"{mount.get('Type')} {mount.get('Source', '')}->{mount.get('Target')}{mode}"


def _amounts(resources: Json) -> str:
    resources = resources or {}
    parts = []
    if resources.get("NanoCPUs"):
        parts.append(f"{resources['NanoCPUs'] / quantities.NANOS:g} CPUs")
    if resources.get("MemoryBytes"):
        parts.append(format_bytes(resources["MemoryBytes"]))
    if resources.get("Pids"):
        parts.append(f"{resources['Pids']} processes")
    for generic in resources.get("GenericResources") or ():
        resource = generic.get("DiscreteResourceSpec") or generic.get("NamedResourceSpec") or {}
        parts.append(f"{resource.get('Kind')}={resource.get('Value', 0)}")
    return ", ".join(parts)


def _restart(policy: Json) -> str:
    if not policy:
        return ""
    parts = [policy.get("Condition") or "any"]
    if policy.get("Delay") is not None:
        parts.append(f"after {quantities.format_duration(policy['Delay'])}")
    if policy.get("MaxAttempts"):
        parts.append(f"{policy['MaxAttempts']} attempts")
    return ", ".join(parts)
