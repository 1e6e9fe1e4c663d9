"""``x-swarmlet``: the settings that only swarmlet has. Pure.

Below ``deploy``, ``x-swarmlet: {lb: {sticky: client-ip}}`` says what the label
``swarmlet.lb.sticky=client-ip`` says. At the top of a file it has the settings of the whole stack.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.model import defaults, forwarding, host_access, listeners, service_labels
from swarmlet.model.service_labels import PREFIX
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping
from swarmlet.stack.problems import SourceLocation, did_you_mean
from swarmlet.stack.reader import FieldReader

EXTENSION_KEY: Final = "x-swarmlet"

#: Labels that count on the containers.
_CONTAINER_LABELS: Final = frozenset({forwarding.WEIGHT_LABEL, forwarding.DRAIN_LABEL})
_SERVICE_LABELS: Final = frozenset(
    {
        forwarding.STICKY_LABEL,
        forwarding.PUBLISH_ADDRESS_LABEL,
        listeners.OVERRIDE_LABEL,
        defaults.RERUN_LABEL,
        host_access.PRIVILEGED,
        host_access.DEVICES,
        host_access.GPUS,
        host_access.SECURITY,
        host_access.SHM_SIZE,
        *(name for name in service_labels.LABELS if name.startswith(PREFIX)),
    }
)


class ExtensionLabels(NamedTuple):
    """Labels that stand for them, by where they belong."""

    service: dict[str, str]
    container: dict[str, str]


def convert_extensions(deploy: FieldReader) -> ExtensionLabels:
    """The labels of a service and of its containers; what is unknown is reported."""
    labels = ExtensionLabels({}, {})
    node = deploy.fields.get(EXTENSION_KEY)
    if node is None or node.empty:
        return labels
    if not isinstance(node.value, dict):
        deploy.refuse(EXTENSION_KEY, "a mapping is wanted, such as {lb: {sticky: client-ip}}")
        return labels
    for name, leaf in _leaves(node, ""):
        label = f"{PREFIX}{name}"
        if label in _SERVICE_LABELS:
            labels.service[label] = _text(leaf)
        elif label in _CONTAINER_LABELS:
            labels.container[label] = _text(leaf)
        else:
            supported = sorted(
                text.removeprefix(PREFIX) for text in _SERVICE_LABELS | _CONTAINER_LABELS
            )
            siblings = [key for key in supported if key.split(".")[0] == name.split(".")[0]]
            listed = siblings or sorted({key.split(".")[0] for key in supported})
            hint = did_you_mean(name, supported) or f"; there are {', '.join(listed)}"
            path = f"{deploy.path_of(EXTENSION_KEY)}.{name}"
            deploy.findings.report(leaf.mark, path, f"swarmlet has no such setting{hint}")
    return labels


def is_atomic(top: FieldReader) -> bool:
    """Whether a failed deployment is to be taken back as a whole. Warns of other settings."""
    settings = top.child(EXTENSION_KEY)
    for key in settings.fields.keys() - {"atomic"}:
        if any(f"{label}.".startswith(f"{PREFIX}{key}.") for label in _SERVICE_LABELS):
            settings.ignore(key, "it belongs below deploy.x-swarmlet of a service")
        else:
            settings.ignore(key, f"a stack has no such setting{did_you_mean(key, ['atomic'])}")
    return bool(settings.flag("atomic"))


def label_location(deploy: FieldReader, label: str) -> tuple[SourceLocation, str] | None:
    """The place and the path at which a file sets a label of the service, if it does."""
    if EXTENSION_KEY in deploy:
        for name, leaf in _leaves(deploy.fields[EXTENSION_KEY], ""):
            if f"{PREFIX}{name}" == label:
                return leaf.mark, f"{deploy.path_of(EXTENSION_KEY)}.{name}"
    if "labels" in deploy and (node := pairs_to_mapping(deploy.fields["labels"]).fields.get(label)):
        return node.mark, f"{deploy.path_of('labels')}.{label}"
    return None


def _leaves(node: YamlNode, name: str) -> Iterator[tuple[str, YamlNode]]:
    for key, child in node.fields.items():
        dotted = f"{name}.{key}" if name else key
        if isinstance(child.value, dict):
            yield from _leaves(child, dotted)
        else:
            yield dotted, child


def _text(node: YamlNode) -> str:
    if isinstance(node.value, bool):
        return str(node.value).lower()
    return ",".join(child.text for child in node.items) if node.items else node.text
