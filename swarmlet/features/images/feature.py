"""The image store feature: its routes, its node part and its leader task."""

from typing import Final

from swarmlet.api.routing import ADMIN, DEPLOY, VIEW, VIEW_ALL, routes
from swarmlet.features.base import Feature
from swarmlet.features.images import routes as handlers
from swarmlet.features.images.node import NodeImages

ROUTES: Final = routes(
    ("GET", "/distribution/{name}/json", DEPLOY, handlers.inspect_distribution),
    ("GET", "/swarmlet/nodes/{id}/image-copies", ADMIN, handlers.await_hand_over),
    ("GET", "/swarmlet/images", VIEW, handlers.list_images),
    ("GET", "/swarmlet/images/usage", VIEW_ALL, handlers.get_usage),
    ("POST", "/swarmlet/images/login", ADMIN, handlers.get_login),
    ("POST", "/swarmlet/images/connect", DEPLOY, handlers.connect),
    ("POST", "/swarmlet/images/prune", ADMIN, handlers.prune_images),
    ("POST", "/swarmlet/images/sweep", ADMIN, handlers.sweep),
    ("DELETE", "/swarmlet/images/{name}", ADMIN, handlers.remove_image),
    ("POST", "/images/create", ADMIN, handlers.add_store_login),
    ("POST", "/images/{name}/push", ADMIN, handlers.add_store_login),
    ("DELETE", "/nodes/{id}", ADMIN, handlers.remove_node),
)

IMAGES: Final = Feature(routes=ROUTES, parts=(NodeImages,))
