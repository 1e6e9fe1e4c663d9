"""The nodes that did not answer, as replies that are gathered from all nodes list them."""

import msgspec


class SilentNode(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    name: str
    reason: str
