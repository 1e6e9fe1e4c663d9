"""Warnings for labels of objects whose routes of the API have no place for a warning."""

from collections.abc import Collection

from swarmlet.cli.app import App
from swarmlet.model.labels import Place


def warn_of_ignored_labels(app: App, names: Collection[str], noun: str) -> None:
    """Name the labels of a node, secret or config that are meant for swarmlet."""
    if not names:
        return
    from swarmlet.model import label_places

    for warning in label_places.describe(names, Place[noun.upper()]):
        app.warn(warning)
