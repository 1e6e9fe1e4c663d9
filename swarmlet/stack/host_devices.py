"""Devices and GPUs of a service in the forms of the Compose Specification, as labels have them."""

from typing import Final

from swarmlet.model import host_access
from swarmlet.stack.load import YamlNode
from swarmlet.stack.quantities import quote_input
from swarmlet.stack.reading import FieldReader, standard_fields

#: What GPUs are asked for by, unless only a number is given.
_GPU: Final = "gpu"
_ALL: Final = ("", "all", "-1")
#: How the Container Device Interface names a GPU, before its number or ``all``.
_CDI_GPU: Final = "nvidia.com/gpu="
#: What the engine gives every container that has a GPU.
_DEFAULT_CAPABILITIES: Final = frozenset({_GPU, "nvidia", "compute", "utility"})


def convert_device(node: YamlNode) -> str | None:
    """One item of ``devices:``, in either form; None for a GPU. Raises ValueError."""
    if _source(node).text.startswith(_CDI_GPU):
        return None
    fields = standard_fields(node)
    parts = [fields[key].text for key in ("source", "target", "permissions") if key in fields]
    return host_access.validate_label(host_access.DEVICES, ":".join(parts) if fields else node.text)


def _source(node: YamlNode) -> YamlNode:
    return node.fields.get("source", node)


def convert_gpus(service: FieldReader) -> list[str]:
    """How many GPUs a container gets, by ``gpus:`` and by what ``deploy`` reserves."""
    reserved = service.child("deploy").child("resources").child("reservations")
    counts = service.parse_items("gpus", lambda node: _number(node, service, gpu_implied=True))
    counts += reserved.parse_items(
        "devices", lambda node: _number(node, reserved, gpu_implied=False)
    )
    sources = (_source(node) for node, _ in service.items("devices"))
    if cdi_devices := [source for source in sources if source.text.startswith(_CDI_GPU)]:
        counts.append(_count_named(cdi_devices, service))
    if not counts:
        return []
    return ["all" if "all" in counts else str(sum(map(int, counts)))]


def _number(node: YamlNode, reader: FieldReader, *, gpu_implied: bool) -> str:
    """The GPUs of one wish.

    Raises ValueError. ``gpu_implied``: it is for GPUs without saying so.
    """
    if not isinstance(node.value, dict):
        return host_access.validate_label(host_access.GPUS, node.text)
    fields = standard_fields(node)
    capabilities = (
        [capability.text for capability in fields["capabilities"].items]
        if "capabilities" in fields
        else []
    )
    driver = fields["driver"].text if "driver" in fields else ""
    ids = fields["device_ids"].items if "device_ids" in fields else []
    if driver == "cdi" and ids and all(item.text.startswith(_CDI_GPU) for item in ids):
        driver = "nvidia"
    if _GPU not in capabilities and driver != "nvidia" and (capabilities or not gpu_implied):
        raise ValueError("only GPUs can be reserved: capabilities: [gpu] is wanted")
    if driver not in ("", "nvidia"):
        raise ValueError(f"only the driver nvidia is known, not {quote_input(driver)}")
    for capability in sorted({*capabilities} - _DEFAULT_CAPABILITIES):
        message = f"{capability} has no effect; name it in the variable NVIDIA_DRIVER_CAPABILITIES"
        reader.findings.warn(fields["capabilities"].mark, reader.path, message)
    id_count = _count_named(ids, reader) if ids else ""
    count = fields["count"].text if "count" in fields else id_count
    return "all" if count in _ALL else host_access.validate_label(host_access.GPUS, count)


def _count_named(ids: list[YamlNode], section: FieldReader) -> str:
    """How many GPUs these identifiers stand for."""
    if any(item.text.removeprefix(_CDI_GPU) == "all" for item in ids):
        return "all"
    message = f"each node chooses which GPUs a task gets; this one gets {len(ids)}"
    section.findings.warn(ids[0].mark, section.path, message)
    return str(len(ids))
