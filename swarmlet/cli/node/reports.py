"""Asks a manager what taking a node out of service would wait for, interrupt or lose.

A manager that is too old for a question has nothing to report.
"""

from collections.abc import Mapping

from swarmlet.cli.app import App
from swarmlet.cli.common.api_objects import decode
from swarmlet.client.api import quote_segment
from swarmlet.model import older_texts
from swarmlet.model.json_types import Json
from swarmlet.model.node_reports import DrainBudgets, ImageCopies, ImageLoss, NodeVisitors
from swarmlet.model.reboots import Outlook
from swarmlet.model.volumes.reports import DrainWait, VolumeLoss


def drain_budgets(app: App, node_id: str) -> DrainBudgets:
    return decode(_ask(app, node_id, "budgets") or {}, DrainBudgets)


def visitors(app: App, node_id: str) -> NodeVisitors:
    return decode(_ask(app, node_id, "visitors") or {}, NodeVisitors)


def moving_volumes(app: App, node_id: str) -> list[DrainWait]:
    """The volumes that the drain of a node has yet to move."""
    answer = _ask(app, node_id, "moving-volumes", {"details": "true"}) or ()
    waits = []
    for entry in decode(answer, list[DrainWait | str]):
        if isinstance(entry, str):
            waits.append(DrainWait(entry, older_texts.volume_lacks_target(entry)))
        else:
            waits.append(entry)
    return waits


def volume_losses(app: App, node_id: str) -> list[VolumeLoss]:
    return decode(_ask(app, node_id, "volume-losses") or (), list[VolumeLoss])


def image_losses(app: App, node_id: str) -> list[ImageLoss]:
    return decode(_ask(app, node_id, "image-losses") or (), list[ImageLoss])


def image_copies(app: App, node_id: str) -> ImageCopies:
    """Wait a while for other nodes to copy the images of a drained node."""
    return decode(_ask(app, node_id, "image-copies") or {}, ImageCopies)


def reboot_outlook(app: App, node_id: str) -> Outlook | None:
    """What a node's reboot would do; None if the manager is too old, or the node is gone."""
    answer = _ask(app, node_id, "reboot")
    return decode(answer, Outlook) if answer else None


def _ask(app: App, node_id: str, topic: str, query: Mapping[str, str] | None = None) -> Json:
    return app.client.find(f"/swarmlet/nodes/{quote_segment(node_id)}/{topic}", query)
