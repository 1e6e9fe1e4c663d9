"""The volumes, networks, secrets and configs of a stack, and which services use them."""

from collections.abc import Mapping
from functools import partial
from ipaddress import ip_network
from typing import Final, NamedTuple

from swarmlet.model.json_types import Json
from swarmlet.model.networks import MTU, NODE_LOCAL
from swarmlet.model.publish_addresses import ANY_IPV4
from swarmlet.stack import values
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import names_to_mapping
from swarmlet.stack.problems import SourceLocation
from swarmlet.stack.reader import NAMESPACE_LABEL, FieldReader, omit_empty, standard_fields
from swarmlet.stack.references import FileObjectKind, build_reference
from swarmlet.stack.spec_parts import convert_tmpfs, mount_fields, unknown_mount_options

# --- mounts -------------------------------------------------------------------------------------


class MountConverter:
    def __init__(self, top: FieldReader, namespace: str) -> None:
        self._volumes = top.child("volumes")
        self._declared = top.declared("volumes")
        self._namespace = namespace

    def convert(self, service: FieldReader) -> list[Json]:
        for node, path in service.items("volumes"):
            for option, reason in unknown_mount_options(node.text).items():
                service.findings.warn(node.mark, path, f"{option} has no effect: {reason}")
        return service.parse_items("volumes", self._mount) + service.parse_strings(
            "tmpfs", convert_tmpfs
        )

    def _mount(self, node: YamlNode) -> Json:
        """Convert one item of ``volumes:``. Raises ValueError."""
        mount = values.mount_from_fields(mount_fields(node).items())
        if mount["Type"] == "volume" and mount.get("Source"):
            self._resolve_volume(mount, mount["Source"])
        return mount

    def _resolve_volume(self, mount: Json, name: str) -> None:
        """Give a named volume the stack's name, its driver and its labels. Raises ValueError."""
        if name not in self._declared:
            hint = self._volumes.findings.hint(name, self._declared)
            raise ValueError(f'the volume "{name}" is not declared below volumes{hint}')
        reader = self._volumes.child(name)
        if (other := external_name(reader, name)) is not None:
            mount["Source"] = other
            return
        mount["Source"] = reader.text("name") or f"{self._namespace}_{name}"
        options = mount.setdefault("VolumeOptions", {})
        options["Labels"] = reader.pairs("labels") | {NAMESPACE_LABEL: self._namespace}
        driver = omit_empty({"Name": reader.text("driver"), "Options": reader.pairs("driver_opts")})
        if driver:
            options["DriverConfig"] = driver


def external_name(reader: FieldReader, name: str) -> str | None:
    """The name in the cluster of an external object; None if the stack creates the object.

    ``external`` may be a mapping with the name, as in old files.
    """
    external = reader.fields.get("external")
    if external is None or external.value in (False, None):
        return None
    for key in reader.fields.keys() - {"external", "name"}:
        if not key.startswith("x-"):
            reader.ignore(key, "external: it exists already")
    return reader.child("external").text("name") or reader.text("name") or name


# --- networks -----------------------------------------------------------------------------------
# The networks that a stack creates or requires, and the services that join them.

#: The network of services that name none.
DEFAULT_NETWORK: Final = "default"

_IPV4_ONLY: Final = "networks that span nodes have IPv4 only"

#: The option of a bridge that limits the ports of all its containers to one address.
PORT_ADDRESS: Final = "com.docker.network.bridge.host_binding_ipv4"


class StackNetwork(NamedTuple):
    """A network that a stack's services join: its name in the cluster, and how to create it.

    ``body`` is what ``POST /networks/create`` takes; None for an external network.
    """

    name: str
    body: Json | None


class NetworkConverter:
    """Reads the networks of one stack. ``used`` holds the networks that a service joins."""

    def __init__(self, top: FieldReader, namespace: str) -> None:
        self._namespace = namespace
        self._declared = top.declared("networks")
        self._section = top.child("networks")
        # Parse all declared networks, so that errors in an unused one are reported too.
        self._read = {
            name: self._parse_network(name) for name in {DEFAULT_NETWORK, *self._section.fields}
        }
        self.used: dict[str, StackNetwork] = {}

    def attachments(self, name: str, service: FieldReader) -> list[Json]:
        """A service's network attachments. Its short name is an alias in each network."""
        node = service.fields.get("networks")
        section = FieldReader(
            names_to_mapping(node) if node else None, service.path_of("networks"), service.findings
        )
        if not section.fields and (node is None or not node.items):
            return [self._attachment(DEFAULT_NETWORK, [name])]
        entries = []
        for network in section.fields:
            if network not in self._declared and network != DEFAULT_NETWORK:
                hint = service.findings.hint(network, self._declared)
                message = f'the network "{network}" is not declared below networks{hint}'
                section.refuse(network, message)
            elif network in self._read:  # else it is invalid, and already reported
                reader = section.child(network)
                attachment = self._attachment(
                    network, [*reader.parse_strings("aliases", str), name]
                )
                entries.append(attachment | omit_empty({"DriverOpts": reader.pairs("driver_opts")}))
        return sorted(entries, key=lambda entry: str(entry["Target"]))

    def _attachment(self, network: str, aliases: list[str]) -> Json:
        declared = self._read[network]
        if declared.name not in self.used:
            self._check_driver(self._section.child(network), declared)
        self.used[declared.name] = declared
        if declared.name in NODE_LOCAL:  # such a network has no aliases
            return {"Target": declared.name}
        return {"Target": declared.name, "Aliases": aliases}

    @staticmethod
    def _check_driver(reader: FieldReader, network: StackNetwork) -> None:
        """Refuse a used network whose driver or options an overlay network cannot replace."""
        driver = reader.text("driver")
        if network.body is not None and driver not in ("overlay", "bridge", "", None):
            reader.refuse(
                "driver", f"services join overlay networks, not {driver} ones; remove this key"
            )
        options = reader.child("driver_opts")
        if network.body is not None and options.text(PORT_ADDRESS) not in (ANY_IPV4, "", None):
            options.refuse(
                PORT_ADDRESS,
                "ports would be open at every address; write this one before each port, as in "
                f"{options.text(PORT_ADDRESS)}:8080:80",
            )

    def _parse_network(self, name: str) -> StackNetwork:
        reader = self._section.child(name)
        if (external := external_name(reader, name)) is not None:
            return StackNetwork(external, None)
        full_name = reader.text("name") or f"{self._namespace}_{name}"
        if name in self._section:
            mark = reader.mark("name") if "name" in reader else self._section.mark(name)
            reader.attempt(mark, reader.path, partial(values.service_name, full_name))
        if reader.flag("enable_ipv6"):
            reader.ignore("enable_ipv6", _IPV4_ONLY)
        body = {
            "Name": full_name,
            "Driver": "overlay",
            "CheckDuplicate": True,
            "Labels": reader.pairs("labels") | {NAMESPACE_LABEL: self._namespace},
            "Options": {
                key: value
                for key, value in reader.pairs("driver_opts").items()
                if value or key != MTU
            },
            "Internal": reader.flag("internal") or None,
            "Attachable": reader.flag("attachable") or None,
            "IPAM": _ipam(reader.child("ipam")),
        }
        return StackNetwork(full_name, omit_empty(body))


def _ipam(reader: FieldReader) -> Json:
    ranges = []
    for node, path in reader.items("config"):
        part = FieldReader(node, path, reader.findings)
        if _is_ipv6(part.text("subnet") or ""):
            part.ignore("subnet", _IPV4_ONLY)
            continue
        texts = {
            "Subnet": part.text("subnet"),
            "IPRange": part.text("ip_range"),
            "Gateway": part.text("gateway"),
            "AuxiliaryAddresses": part.pairs("aux_addresses"),
        }
        ranges.append(omit_empty(texts))
    return omit_empty({"Driver": reader.text("driver"), "Config": ranges})


def _is_ipv6(subnet: str) -> bool:
    try:
        return ip_network(subnet, strict=False).version == 6
    except ValueError:
        return False


# --- secrets and configs ------------------------------------------------------------------------
# The sources of a stack's secrets and configs, and the services that use them.

#: The keys for the data's source: a file, an environment variable, or the stack file itself.
DATA_SOURCES: Final = ("file", "environment", "content")

#: The key for an archive, which the client makes of a file or a folder.
PACK: Final = "pack"


class DataSource(NamedTuple):
    """Where a stack file gets a secret's or config's data: a file, a variable or inline text.

    For an archive, ``text`` is the path to pack, and ``without`` has what is left out of it.
    """

    source: str
    text: str
    mark: SourceLocation
    path: str
    without: tuple[str, ...] = ()


class StackFileObject(NamedTuple):
    """A secret or config that a stack's services use. ``origin`` is None if it is external.

    ``fixed``: the user chose its name in the cluster. Otherwise each content gets its own name.
    """

    kind: FileObjectKind
    name: str
    fixed: bool = True
    origin: DataSource | None = None
    labels: Mapping[str, str] = {}
    driver: str = ""

    @property
    def is_packed(self) -> bool:
        """Whether it carries a path of the user's machine, which containers get as it is."""
        return self.origin is not None and self.origin.source == PACK


class FileObjectConverter:
    """Reads the secrets or the configs of one stack. ``used`` holds those that a service uses."""

    def __init__(self, top: FieldReader, namespace: str, kind: FileObjectKind) -> None:
        self._namespace = namespace
        self._kind = kind
        self._declared = top.declared(kind.nouns)
        self._section = top.child(kind.nouns)
        self._read = {name: self._parse_declaration(name) for name in self._section.fields}
        self.used: dict[str, StackFileObject] = {}

    def references(self, service: FieldReader) -> list[Json]:
        """A service's references to its secrets or configs, sorted by name."""
        parsed = service.parse_items(self._kind.nouns, self._reference)
        return sorted(parsed, key=lambda entry: str(entry[self._kind.name]))

    def use(self, key: str) -> str:
        """Mark a secret or config as used, and return its name. An undeclared one is external."""
        self.used[key] = self._read.get(key) or StackFileObject(self._kind, key)
        return self.used[key].name

    def _reference(self, node: YamlNode) -> Json:
        """Convert one item of a service's ``secrets:`` or ``configs:``. Raises ValueError."""
        fields = {key: child.text for key, child in standard_fields(node).items()}
        fields = fields or {"source": node.text}
        key = fields.get("source", "")
        if key not in self._declared:
            hint = self._section.findings.hint(key, self._declared)
            noun, nouns = self._kind.noun, self._kind.nouns
            raise ValueError(f'the {noun} "{key}" is not declared below {nouns}{hint}')
        parsed = build_reference(self._kind, fields)
        if key in self._read:
            self.used[key] = self._read[key]
            parsed[self._kind.name] = self._read[key].name
        return parsed

    def _parse_declaration(self, name: str) -> StackFileObject:
        reader = self._section.child(name)
        if (external := external_name(reader, name)) is not None:
            return StackFileObject(self._kind, external)
        full_name = reader.text("name") or f"{self._namespace}_{name}"
        sources = [source for source in DATA_SOURCES if source in reader]
        sources = [source for source in sources if reader.text(source)] or sources
        if PACK in reader:
            sources.append(PACK)
        if len(sources) != 1:
            expected = ", ".join(f"{source}:" for source in DATA_SOURCES)
            self._section.refuse(name, f"one of {expected} or external: is wanted")
            return StackFileObject(self._kind, full_name)
        [source] = sources
        node = reader.child(PACK).fields.get("path", reader.fields[source])
        without = tuple(reader.child(PACK).parse_strings("without", str))
        return StackFileObject(
            self._kind,
            full_name,
            fixed="name" in reader,
            origin=DataSource(source, node.text, node.mark, reader.path_of(source), without),
            labels=reader.pairs("labels") | {NAMESPACE_LABEL: self._namespace},
            driver=reader.text("template_driver") or "",
        )
