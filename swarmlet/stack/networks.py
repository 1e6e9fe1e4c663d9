"""The networks of a stack: which it makes, which exist before it, and who is in which. Pure."""

from functools import partial
from typing import Any, Final, NamedTuple

from swarmlet.model.networks import NODE_LOCAL
from swarmlet.stack import values
from swarmlet.stack.merge import names_to_mapping
from swarmlet.stack.mounts import external_name
from swarmlet.stack.problems import did_you_mean
from swarmlet.stack.reading import NAMESPACE_LABEL, FieldReader, omit_empty

Json = Any

#: The network of services that name none.
DEFAULT: Final = "default"


class StackNetwork(NamedTuple):
    """A network that a stack's services join: its name in the cluster, and how to make it.

    ``body`` is what ``POST /networks/create`` takes; None for one that must exist already.
    """

    name: str
    body: Json | None


class NetworkConverter:
    """Reads the networks of one stack. ``used`` holds those that a service is in."""

    def __init__(self, top: FieldReader, namespace: str) -> None:
        self._namespace = namespace
        self._declared = top.declared("networks")
        self._section = top.child("networks")
        # All that are declared, so that what is wrong with an unused one is found too.
        self._read = {name: self._parse_network(name) for name in {DEFAULT, *self._section.fields}}
        self.used: dict[str, StackNetwork] = {}

    def attachments(self, name: str, service: FieldReader) -> list[Json]:
        """What a service's template says of its networks; its short name is an alias in each."""
        node = service.fields.get("networks")
        section = FieldReader(
            names_to_mapping(node) if node else None, service.path_of("networks"), service.findings
        )
        if not section.fields and (node is None or not node.items):
            return [self._attachment(DEFAULT, [name])]
        entries = []
        for network in section.fields:
            if network not in self._declared and network != DEFAULT:
                hint = did_you_mean(network, self._declared)
                message = f'the network "{network}" is not declared below networks{hint}'
                section.refuse(network, message)
            elif network in self._read:  # else something is wrong with it, which is told already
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
        if declared.name in NODE_LOCAL:  # nobody is found by name there
            return {"Target": declared.name}
        return {"Target": declared.name, "Aliases": aliases}

    @staticmethod
    def _check_driver(reader: FieldReader, network: StackNetwork) -> None:
        """Only of one that is used: nobody makes others, such as files for one machine have."""
        driver = reader.text("driver")
        if network.body is not None and driver not in ("overlay", "", None):
            reader.refuse("driver", f"services join overlay networks, not {driver} ones")

    def _parse_network(self, name: str) -> StackNetwork:
        reader = self._section.child(name)
        if (external := external_name(reader, name)) is not None:
            return StackNetwork(external, None)
        full_name = reader.text("name") or f"{self._namespace}_{name}"
        if name in self._section:
            mark = reader.mark("name") if "name" in reader else self._section.mark(name)
            reader.attempt(mark, reader.path, partial(values.service_name, full_name))
        body = {
            "Name": full_name,
            "Driver": "overlay",
            "CheckDuplicate": True,
            "Labels": reader.pairs("labels") | {NAMESPACE_LABEL: self._namespace},
            "Options": reader.pairs("driver_opts"),
            "Internal": reader.flag("internal") or None,
            "Attachable": reader.flag("attachable") or None,
            "IPAM": _ipam(reader.child("ipam")),
        }
        return StackNetwork(full_name, omit_empty(body))


def _ipam(reader: FieldReader) -> Json:
    ranges = []
    for node, path in reader.items("config"):
        part = FieldReader(node, path, reader.findings)
        texts = {
            "Subnet": part.text("subnet"),
            "IPRange": part.text("ip_range"),
            "Gateway": part.text("gateway"),
            "AuxiliaryAddresses": part.pairs("aux_addresses"),
        }
        ranges.append(omit_empty(texts))
    return omit_empty({"Driver": reader.text("driver"), "Config": ranges})
