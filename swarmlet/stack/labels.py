"""Reads the labels in a stack's tree, and warns of swarmlet's labels without effect. Pure."""

from collections.abc import Collection, Mapping
from typing import Final

from swarmlet.model import label_places
from swarmlet.model.labels import Place
from swarmlet.model.notices import NoticeCause
from swarmlet.model.service_labels import LABELS
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping
from swarmlet.stack.problems import SourceFile, SourceLocation
from swarmlet.stack.reader import FieldReader

_NONE: Final = YamlNode(SourceLocation(SourceFile("")), None)
_SECTIONS: Final = {
    "networks": Place.NETWORK,
    "volumes": Place.VOLUME,
    "secrets": Place.SECRET,
    "configs": Place.CONFIG,
}


def read_labels(owner: FieldReader) -> dict[str, str]:
    """Read ``labels``, dropping ``swarmlet.*`` labels that are empty after variable expansion."""
    written = _labels_node(owner).fields
    return {
        name: text
        for name, text in owner.pairs("labels").items()
        if text or not (written[name].interpolated and label_places.how_to_set(name))
    }


def warn_of_ignored_labels(top: FieldReader) -> None:
    """Warn of each misspelt or misplaced label at its line."""
    services = top.child("services")
    for name in services.fields:
        service = services.child(name)
        on_service = check_labels(service.child("deploy"), Place.SERVICE)
        # One mapping of labels may be used for both.
        check_labels(service, Place.CONTAINER, checked=on_service)
    for key, place in _SECTIONS.items():
        section = top.child(key)
        for name in section.fields:
            check_labels(section.child(name), place)


def warn_of_overridden_labels(owner: FieldReader, in_effect: Mapping[str, str]) -> None:
    """Warn of each entry in ``labels`` that another key, such as ``x-swarmlet``, overrides."""
    for name, node in _labels_node(owner).fields.items():
        if not node.blank and in_effect.get(name, node.text) != node.text:
            message = f"has no effect: another key of the service makes it {in_effect[name]}"
            owner.findings.warn(node.mark, f"{owner.path_of('labels')}.{name}", message)


def check_labels(
    owner: FieldReader, place: Place, *, checked: Collection[str] = ()
) -> Collection[str]:
    """Warn of ``swarmlet.*`` labels without effect, except ``checked``; return all label names."""
    marks = _labels_node(owner).keys
    for name, mark in marks.items():
        if name not in checked and label_places.is_ignored(name, place):
            with_hint = owner.findings.can_compare(len(LABELS))
            message = label_places.explain(name, place, with_hint=with_hint)
            path = f"{owner.path_of('labels')}.{name}"
            owner.findings.warn(mark, path, message, NoticeCause.LABEL, (name,))
    return marks


def _labels_node(owner: FieldReader) -> YamlNode:
    return pairs_to_mapping(owner.fields.get("labels", _NONE))
