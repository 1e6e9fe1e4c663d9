"""Asks a manager what taking a node out of service would wait for, interrupt or lose.

A manager that is too old for a question has nothing to report.
"""

from swarmlet.cli.app import App
from swarmlet.client.typed import find
from swarmlet.model import older_texts
from swarmlet.model.api import nodes
from swarmlet.model.api.nodes import MovingQuery
from swarmlet.model.node_reports import DrainBudgets, ImageCopies, ImageLoss, NodeVisitors
from swarmlet.model.reboots import Outlook
from swarmlet.model.volumes.reports import DrainWait, VolumeLoss


def drain_budgets(app: App, node_id: str) -> DrainBudgets:
    return find(app.client, nodes.BUDGETS, id=node_id) or DrainBudgets()


def visitors(app: App, node_id: str) -> NodeVisitors:
    return find(app.client, nodes.VISITORS, id=node_id) or NodeVisitors()


def moving_volumes(app: App, node_id: str) -> list[DrainWait]:
    """The volumes that the drain of a node has yet to move."""
    waits = []
    for entry in (
        find(app.client, nodes.MOVING_VOLUMES, MovingQuery(details=True), id=node_id) or ()
    ):
        if isinstance(entry, str):
            waits.append(DrainWait(entry, older_texts.volume_lacks_target(entry)))
        else:
            waits.append(entry)
    return waits


def volume_losses(app: App, node_id: str) -> list[VolumeLoss]:
    return find(app.client, nodes.VOLUME_LOSSES, id=node_id) or []


def image_losses(app: App, node_id: str) -> list[ImageLoss]:
    return find(app.client, nodes.IMAGE_LOSSES, id=node_id) or []


def image_copies(app: App, node_id: str) -> ImageCopies:
    """Wait a while for other nodes to copy the images of a drained node."""
    return find(app.client, nodes.IMAGE_COPIES, id=node_id) or ImageCopies()


def reboot_outlook(app: App, node_id: str) -> Outlook | None:
    """What a node's reboot would do; None if the manager is too old, or the node is gone."""
    return find(app.client, nodes.REBOOT, id=node_id)
