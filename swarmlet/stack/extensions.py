"""``x-swarmlet`` below ``deploy``: what only swarmlet has, in place of its labels. Pure.

``x-swarmlet: {lb: {sticky: client-ip}}`` says what the label ``swarmlet.lb.sticky=client-ip`` says.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.model import defaults, forwarding, host_access, listeners
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import did_you_mean
from swarmlet.stack.reading import FieldReader

KEY: Final = "x-swarmlet"

_PREFIX: Final = "swarmlet."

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
    }
)


class ExtensionLabels(NamedTuple):
    """Labels that stand for them, by where they belong."""

    service: dict[str, str]
    container: dict[str, str]


def convert_extensions(deploy: FieldReader) -> ExtensionLabels:
    """The labels of a service and of its containers; what is unknown is reported."""
    labels = ExtensionLabels({}, {})
    node = deploy.fields.get(KEY)
    if node is None or node.empty:
        return labels
    if not isinstance(node.value, dict):
        deploy.refuse(KEY, "a mapping is wanted, such as {lb: {sticky: client-ip}}")
        return labels
    for name, leaf in _leaves(node, ""):
        label = f"{_PREFIX}{name}"
        if label in _SERVICE_LABELS:
            labels.service[label] = _text(leaf)
        elif label in _CONTAINER_LABELS:
            labels.container[label] = _text(leaf)
        else:
            supported = sorted(
                text.removeprefix(_PREFIX) for text in _SERVICE_LABELS | _CONTAINER_LABELS
            )
            hint = did_you_mean(name, supported) or f"; there are {', '.join(supported)}"
            path = f"{deploy.path_of(KEY)}.{name}"
            deploy.findings.report(leaf.mark, path, f"swarmlet has no such setting{hint}")
    return labels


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
