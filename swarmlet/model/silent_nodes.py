"""How an answer that is gathered from all nodes names those that are missing from it."""

import msgspec


class SilentNode(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    name: str
    reason: str
