"""What a service of a stack mounts: volumes of the stack, folders of the nodes, memory. Pure."""

from typing import Any

from swarmlet.stack import values
from swarmlet.stack.load import YamlNode
from swarmlet.stack.pieces import convert_tmpfs, mount_fields, unknown_mount_options
from swarmlet.stack.problems import did_you_mean
from swarmlet.stack.reading import NAMESPACE_LABEL, FieldReader, omit_empty

Json = Any


class MountConverter:
    """Reads the volumes that a stack declares, and what its services mount."""

    def __init__(self, top: FieldReader, namespace: str) -> None:
        self._volumes = top.child("volumes")
        self._declared = top.declared("volumes")
        self._namespace = namespace

    def convert(self, service: FieldReader) -> list[Json]:
        """The mounts of one service."""
        for node, path in service.items("volumes"):
            for option, reason in unknown_mount_options(node.text).items():
                service.findings.warn(node.mark, path, f"{option} has no effect: {reason}")
        return service.parse_items("volumes", self._mount) + service.parse_strings(
            "tmpfs", convert_tmpfs
        )

    def _mount(self, node: YamlNode) -> Json:
        """Raises ValueError."""
        mount = values.mount_from_fields(mount_fields(node).items())
        if mount["Type"] == "volume" and mount.get("Source"):
            self._name(mount, mount["Source"])
        return mount

    def _name(self, mount: Json, name: str) -> None:
        """Give a named volume the stack's name, its driver and its labels. Raises ValueError."""
        if name not in self._declared:
            hint = did_you_mean(name, self._declared)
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
    """What something is called in the cluster that must exist already; None if the stack makes it.

    ``external`` may be a mapping with the name, as in old files.
    """
    external = reader.fields.get("external")
    if external is None or external.value in (False, None):
        return None
    for key in reader.fields.keys() - {"external", "name"}:
        if not key.startswith("x-"):
            reader.findings.warn(
                reader.mark(key), reader.path_of(key), "has no effect: external: it exists already"
            )
    return reader.child("external").text("name") or reader.text("name") or name
