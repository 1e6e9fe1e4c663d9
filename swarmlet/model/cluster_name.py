"""The name of a cluster, by which people tell production from staging."""

from typing import Final

from swarmlet.model.ids import SHORT_ID
from swarmlet.model.objects import Cluster

#: Docker's name for every cluster.
UNNAMED: Final = "default"

MAX_LENGTH: Final = 60


def parse_name(text: str) -> str:
    """Check a name that a user has given. Raises ValueError."""
    if not text.strip() or len(text) > MAX_LENGTH or not text.isprintable():
        raise ValueError(f"the cluster's name is one line of up to {MAX_LENGTH} characters")
    return text


def name_on_board(cluster: Cluster) -> str:
    """The name above the dashboard and the web page, and in each of their questions."""
    name = cluster.spec.name or UNNAMED
    if not cluster.is_rehearsal:
        return name
    return "REHEARSAL" if name == UNNAMED else f"REHEARSAL of {name}"


def name_in_messages(cluster: Cluster, chosen: str = "") -> str:
    """The name in notifications: the one chosen for a receiver, else the cluster's, else its ID."""
    by_id = f"swarmlet {cluster.id[:SHORT_ID]}"
    # A receiver that was added before the cluster had a name has stored the ID.
    if chosen and chosen != by_id:
        return chosen
    return by_id if cluster.spec.name in {"", UNNAMED} else cluster.spec.name
