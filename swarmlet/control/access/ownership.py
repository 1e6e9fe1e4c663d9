"""Which names of volumes, services and images belong to a stack."""

from collections.abc import Iterable
from typing import Final

from swarmlet.model.access.grants import IMAGE, StackGrants
from swarmlet.model.images.store import HUB, ImageReference
from swarmlet.model.stacks import stack_of
from swarmlet.state.store import StoreView

#: Stands for the part of a name that differs between tasks. No valid name contains it.
VARIABLE: Final = "*"


def known_stacks(view: StoreView) -> set[str]:
    """The stacks that have a service, a history, grants or a client."""
    clients = view.cluster.api_clients if view.cluster else ()
    stacks = {stack_of(service.spec) for service in view.services()}
    return stacks.union(view.deployments, view.grants, *(c.stacks for c in clients)) - {""}


def owns_name(stack: str, stacks: Iterable[str], name: str) -> bool:
    """Whether a name begins with ``STACK_``, and fits none of ``stacks`` with a longer prefix.

    The name ``shop_admin_data`` belongs to ``shop_admin``, and ``shop_*`` may.
    """
    start, is_variable, _ = name.partition(VARIABLE)
    longer = (f"{other}_" for other in stacks if other.startswith(f"{stack}_"))
    return start.startswith(f"{stack}_") and not any(
        start.startswith(prefix) or (is_variable and prefix.startswith(start)) for prefix in longer
    )


def image_owners(stacks: Iterable[str], image: ImageReference) -> set[str]:
    """The stacks with the longest prefix of an image's name, which is in lower case."""
    owners = [stack for stack in stacks if image.name.startswith(f"{stack.lower()}_")]
    longest = max(map(len, owners), default=0)
    return {stack for stack in owners if len(stack) == longest and image.registry == HUB}


def may_push(stack: str, stacks: Iterable[str], grants: StackGrants, repository: str) -> bool:
    """Whether a stack's deployers may use a repository of the image store."""
    image = ImageReference(repository.replace("__", ":"))
    if image_owners({stack, *stacks}, image) == {stack}:
        return True
    return any(IMAGE.covers(granted, image.name) for granted in grants.of(IMAGE))
