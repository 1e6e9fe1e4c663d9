"""Warns of ``swarmlet.*`` labels that have no effect on a node, secret or config."""

from collections.abc import Collection

from swarmlet.cli.app import App
from swarmlet.model.labels import Place


def warn_of_ignored_labels(app: App, names: Collection[str], noun: str) -> None:
    """Warn of ``swarmlet.*`` labels that have no effect on a node, secret or config."""
    if not names:
        return
    from swarmlet.model import label_places  # noqa: PLC0415 - it imports the labels of all features

    for warning in label_places.describe(names, Place[noun.upper()]):
        app.warn(warning)
