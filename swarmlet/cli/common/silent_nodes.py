"""Names the nodes that are missing from an answer."""

from collections.abc import Sequence

from swarmlet.cli.app import App
from swarmlet.cli.errors import PartialFailure
from swarmlet.model.silent_nodes import SilentNode


def warn_of_silent_node(app: App, node: SilentNode) -> None:
    app.warn(f"{node.name} is not included: {node.reason}")


def require_all_nodes(app: App, missing: Sequence[SilentNode]) -> None:
    """Warn of each missing node, then raise PartialFailure if there is one."""
    for node in missing:
        warn_of_silent_node(app, node)
    if missing:
        names = ", ".join(node.name for node in missing)
        raise PartialFailure(
            f"{names} did not answer", advice="swarmlet doctor --cluster says more"
        )
