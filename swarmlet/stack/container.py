"""Converts the container settings of a stack's service to Docker's ``ContainerSpec``."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from swarmlet.model import host_access, quantities, runtimes
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import quote_input
from swarmlet.stack import values
from swarmlet.stack.labels import read_labels
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import HOSTS
from swarmlet.stack.reader import (
    NAMESPACE_LABEL,
    FieldReader,
    omit_empty,
    standard_fields,
    valid_fields,
)
from swarmlet.stack.references import FileObjectKind
from swarmlet.stack.resources import FileObjectConverter, MountConverter
from swarmlet.stack.spec_parts import split_command

# --- container ----------------------------------------------------------------------------------

#: Keys whose values are a label of the containers (docs/stack-files.md).
_LABELLED: Final = (
    ("security_opt", host_access.SECURITY),
    ("shm_size", host_access.SHM_SIZE),
    ("runtime", runtimes.RUNTIME),
)

_FIRST_WORDS: Final = ("NONE", "CMD", "CMD-SHELL")


class ContainerConverter:
    """Converts the container settings of a stack file's service to a ``ContainerSpec``.

    Lists are sorted as by Docker's client, so redeploying a stack made with it restarts no task.
    """

    def __init__(
        self,
        service: FieldReader,
        namespace: str,
        files: Mapping[FileObjectKind, FileObjectConverter],
        mounts: MountConverter,
    ) -> None:
        self._reader = service
        self._namespace = namespace
        self._files = files
        self._mounts = mounts

    def spec(self, labels: Mapping[str, str]) -> Json:
        """The container spec, with ``labels`` added to the labels of the file."""
        reader = self._reader
        spec = {
            "Image": reader.text("image") or "",
            "Labels": read_labels(reader)
            | self._host_access()
            | dict(labels)
            | {NAMESPACE_LABEL: self._namespace},
            "Command": self._entrypoint(),
            "Args": self._argv("command"),
            "Hostname": reader.text("hostname"),
            "Env": self._environment(),
            "Dir": reader.text("working_dir"),
            "User": reader.text("user"),
            "Groups": reader.parse_strings("group_add", str),
            "TTY": reader.flag("tty") or None,
            "OpenStdin": reader.flag("stdin_open") or None,
            "ReadOnly": reader.flag("read_only") or None,
            "Init": reader.flag("init"),
            "StopSignal": reader.text("stop_signal"),
            "StopGracePeriod": reader.read("stop_grace_period", quantities.parse_duration),
            "Healthcheck": self._health(),
            "Mounts": self._mounts.convert(reader),
            **{kind.field: files.references(reader) for kind, files in self._files.items()},
            "Hosts": self._hosts(),
            "DNSConfig": self._dns(),
            "Sysctls": reader.pairs("sysctls"),
            "CapabilityAdd": sorted(
                {*reader.parse_strings("cap_add", values.normalize_capability)}
            ),
            "CapabilityDrop": sorted(
                {*reader.parse_strings("cap_drop", values.normalize_capability)}
            ),
            "Ulimits": self._ulimits(),
            "OomScoreAdj": reader.read("oom_score_adj", int),
            "Isolation": reader.text("isolation"),
        }
        return omit_empty(spec)

    def _environment(self) -> list[str]:
        """The container's ``Env``. A name without a value unsets the image's variable."""
        entries = sorted(self._reader.entries("environment").items())
        return [key if value is None else f"{key}={value}" for key, value in entries]

    def _host_access(self) -> dict[str, str]:
        """The labels for privileges, devices, GPUs and the like, which have no field in the API."""
        labels = {host_access.PRIVILEGED.name: ["true"] if self._reader.flag("privileged") else []}
        for key, label in _LABELLED:
            if self._reader.text(key) != "0":  # the engine's default size
                labels[label.name] = self._reader.parse_strings(key, label.validated)
        labels[host_access.DEVICES.name] = self._reader.parse_items("devices", convert_device)
        labels[host_access.GPUS.name] = convert_gpus(self._reader)
        return {label: ",".join(texts) for label, texts in labels.items() if texts}

    def _entrypoint(self) -> list[str]:
        argv, node = self._argv("entrypoint"), self._reader.fields.get("entrypoint")
        if node is not None and node.value in ("", []):
            message = 'the entry point of the image stays, as in Swarm; [""] removes it'
            self._reader.warn("entrypoint", message)
        return argv

    def _argv(self, key: str) -> list[str]:
        node = self._reader.fields.get(key)
        if node is not None and isinstance(node.value, list):
            return [argument.text for argument in node.value]
        return self._reader.read(key, split_command) or []

    def _dns(self) -> Json:
        reader = self._reader
        fields = (("Nameservers", "dns"), ("Search", "dns_search"), ("Options", "dns_opt"))
        return omit_empty({name: reader.parse_strings(key, str) for name, key in fields})

    def _health(self) -> Json:
        reader = self._reader.child("healthcheck")
        if reader.flag("disable"):
            return {"Test": ["NONE"]}
        read: Callable[[str], int | None] = partial(reader.read, parse=quantities.parse_duration)
        health = {
            "Test": self._test(reader),
            "Interval": read("interval"),
            "Timeout": read("timeout"),
            "StartPeriod": read("start_period"),
            "StartInterval": read("start_interval"),
            "Retries": reader.read("retries", quantities.parse_count),
        }
        return omit_empty(health)

    @staticmethod
    def _test(reader: FieldReader) -> list[str]:
        node = reader.fields.get("test")
        if node is None or node.empty:
            return []
        if not isinstance(node.value, list):
            return ["CMD-SHELL", node.text]
        if all(word.blank for word in node.value):
            return []
        if node.value[0].text not in _FIRST_WORDS:
            message = "the first word must be CMD, CMD-SHELL or NONE"
            reader.findings.report(node.value[0].mark, f"{reader.path_of('test')}[0]", message)
        return [argument.text for argument in node.value]

    def _hosts(self) -> list[str]:
        node = self._reader.fields.get(HOSTS)
        if node is None or not isinstance(node.value, dict):
            hosts = [
                line.rsplit(" ", 1)
                for line in self._reader.parse_strings(HOSTS, values.parse_extra_host)
            ]
        else:
            pairs = sorted(valid_fields(node.value).items())
            hosts = [
                [item.text, name]
                for name, value in pairs
                for item in (value.items if isinstance(value.value, list) else [value])
            ]
        return [
            f"{address.strip('[] ')} {name}"
            for addresses, name in hosts
            for address in addresses.split(",")
        ]

    def _ulimits(self) -> list[Json]:
        reader = self._reader.child("ulimits")
        limits = []
        for name, node in sorted(reader.fields.items()):
            pair = reader.child(name)
            if node.fields and not {"soft", "hard"} <= pair.fields.keys():
                continue
            soft, hard = (pair.text(bound) or node.text for bound in ("soft", "hard"))
            limit = partial(values.ulimit, name, soft, hard)
            limits.append(reader.attempt(node.mark, reader.path_of(name), limit))
        return [ulimit for ulimit in limits if ulimit is not None]


# --- devices ------------------------------------------------------------------------------------
# Converts the devices and GPUs of the Compose Specification to the values of labels.

#: The capability that requests a GPU.
_GPU: Final = "gpu"
_ALL: Final = ("", "all", "-1")
#: How the Container Device Interface names a GPU, before its number or ``all``.
_CDI_GPU: Final = "nvidia.com/gpu="
#: The capabilities that the engine gives every container with a GPU.
_DEFAULT_CAPABILITIES: Final = frozenset({_GPU, "nvidia", "compute", "utility"})


def convert_device(node: YamlNode) -> str | None:
    """One item of ``devices:``, in either form; None for a GPU. Raises ValueError."""
    if _source(node).text.startswith(_CDI_GPU):
        return None
    fields = standard_fields(node)
    parts = [fields[key].text for key in ("source", "target", "permissions") if key in fields]
    return host_access.DEVICES.validated(":".join(parts) if fields else node.text)


def _source(node: YamlNode) -> YamlNode:
    return node.fields.get("source", node)


def convert_gpus(service: FieldReader) -> list[str]:
    """The number of GPUs that a service requests, as ``["2"]`` or ``["all"]``; [] for none."""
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
    """The number of GPUs in one request, or ``all``. Raises ValueError.

    ``gpu_implied``: the request is for GPUs even without ``capabilities: [gpu]``.
    """
    if not isinstance(node.value, dict):
        return host_access.GPUS.validated(node.text)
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
    return "all" if count in _ALL else host_access.GPUS.validated(count)


def _count_named(ids: list[YamlNode], section: FieldReader) -> str:
    """The number of GPUs that these device IDs name, or ``all``."""
    if any(item.text.removeprefix(_CDI_GPU) == "all" for item in ids):
        return "all"
    message = f"each node chooses which GPUs a task gets; this one gets {len(ids)}"
    section.findings.warn(ids[0].mark, section.path, message)
    return str(len(ids))
