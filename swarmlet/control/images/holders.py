"""Chooses the nodes that store an image, so that its last copy is not lost with a node.

A node departs if it is drained, or is among the ``leavers``, which are leaving the cluster.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from swarmlet.control.images.store import image_users, live_holders, settings, wanted_copies
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import Node, NodeState, StoredImage
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: The limit of images that one message names.
_MAX_NAMED: Final = 5


def has_staying_holder(view: StoreView, image: StoredImage, leavers: Collection[str]) -> bool:
    """Whether the image is on a node that is up, not drained and not leaving."""
    nodes = map(view.node, live_holders(view, image))
    return any(node and not node.is_drained and node.id not in leavers for node in nodes)


def surplus_holders(
    view: StoreView, image: StoredImage, leavers: Collection[str] = ()
) -> tuple[str, ...]:
    """The nodes that should delete their copy of an image; never a node that is down."""
    nodes = {ident: view.node(ident) for ident in image.holders}
    ready = [node for node in nodes.values() if node and node.status.state is NodeState.READY]
    ready.sort(key=lambda node: (node.id in leavers, node.is_drained))
    removed = (ident for ident, node in nodes.items() if not node)
    return (*removed, *(node.id for node in ready[settings(view).copies :]))


def next_holder(
    view: StoreView, image: StoredImage, avoid: Collection[str], leavers: Collection[str] = ()
) -> str | None:
    """The node that should copy an image next, if any.

    Nodes are ranked by rendezvous hashing of the repository, so that its images share their layers.
    """
    live = live_holders(view, image)
    is_short = sum(node not in leavers for node in live) < wanted_copies(view)
    if not live or (not is_short and has_staying_holder(view, image, leavers)):
        return None

    def rank(node: Node) -> tuple[bool, bytes]:
        return node.is_drained, hashlib.sha256(f"{image.repository} {node.id}".encode()).digest()

    taken = {*image.holders, *avoid, *leavers}
    free = [n for n in view.nodes() if n.status.state is NodeState.READY and n.id not in taken]
    best = min(free, key=rank, default=None)
    return best.id if best and (is_short or not best.is_drained) else None


def next_to_search(view: StoreView, image: StoredImage, searched: Collection[str]) -> str | None:
    """The next node to ask for an image whose holders are all gone, as after a restore.

    A machine that has outlived the former cluster may have its files, and would soon delete them.
    """
    if any(map(view.node, image.holders)):
        return None
    ready = (node.id for node in view.nodes() if node.status.state is NodeState.READY)
    return min((node_id for node_id in ready if node_id not in searched), default=None)


def last_copies(
    view: StoreView,
    node_id: str,
    leavers: Collection[str] = (),
    failed: Mapping[str, Collection[str]] | None = None,
) -> list[StoredImage]:
    """The pushed images, tagged or in use, whose last copy is on this node.

    ``failed`` has, by image, the holders that could not confirm their copy.
    """
    lost = [
        image
        for image in view.images.ordered()
        if node_id in image.holders and not image.cached
        if {*live_holders(view, image)} <= {node_id, *leavers, *(failed or {}).get(image.id, ())}
    ]
    if not lost:
        return []
    used = dict(filter(None, image_users(view)))
    return sorted((i for i in lost if i.tags or i.id in used), key=lambda image: not image.tags)


def describe_loss(view: StoreView, node_id: str, images: Sequence[StoredImage]) -> str:
    """Describe a node's last copies, as in ``only node w1 has the image app:2``."""
    names = [
        f"{image.repository}:{image.tags[0]}" if image.tags else image.id
        for image in images[:_MAX_NAMED]
    ]
    more = f", and {len(images) - _MAX_NAMED} more" if len(images) > _MAX_NAMED else ""
    noun = "image" if len(images) == 1 else "images"
    return f"only node {node_name(view, node_id)} has the {noun} {', '.join(names)}{more}"


def require_other_copies(view: StoreView, node_id: str) -> None:
    """Refuse to remove a node that has the last copy of an image. Raises FailedPrecondition."""
    if lost := last_copies(view, node_id):
        raise FailedPrecondition(
            describe_loss(view, node_id, lost),
            advice="start that node and run swarmlet node drain --wait on it, or push again "
            "(swarmlet image push); --force goes on without a copy",
        )
