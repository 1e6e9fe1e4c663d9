"""What ``nft -j list table`` says, as values that can be compared with a planned table."""

import msgspec

from swarmlet.net.ruleset import NftSet, NftTable, rule_digest


class ObservedTable(msgspec.Struct, frozen=True):
    """A table of the kernel: the items of its sets, the digests of its chains' rules, its hooks."""

    sets: dict[str, dict[str, str]] = msgspec.field(default_factory=dict[str, dict[str, str]])
    chains: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict[str, tuple[str, ...]])
    hooks: frozenset[str] = frozenset()


def parse_listing(document: bytes, planned: NftTable) -> ObservedTable:
    """Read the listing of a table; what packets filled is none of the plan's business."""
    dynamic_sets = {name for name, elements in planned.sets.items() if elements.is_dynamic}
    sets: dict[str, dict[str, str]] = {}
    chains: dict[str, list[str]] = {}
    hooks: set[str] = set()
    for entry in msgspec.json.decode(document)["nftables"]:
        ((kind, body),) = entry.items()
        if kind in {"set", "map"}:
            name = body["name"]
            sets[name] = {} if name in dynamic_sets else dict(map(_item, body.get("elem", ())))
        elif kind == "chain":
            chains.setdefault(body["name"], [])
            if body.get("policy") == "accept":
                hooks.add(body["name"])
        elif kind == "rule":
            chains.setdefault(body["chain"], []).append(body.get("comment", ""))
    return ObservedTable(
        sets, {name: tuple(rules) for name, rules in chains.items()}, frozenset(hooks)
    )


def expected_listing(table: NftTable) -> ObservedTable:
    """What the listing of a planned table says once it is in the kernel."""
    return ObservedTable(
        {name: _planned_elements(elements) for name, elements in table.sets.items()},
        {name: tuple(map(rule_digest, chain.rules)) for name, chain in table.chains.items()},
        frozenset(name for name, chain in table.chains.items() if chain.hook),
    )


def _planned_elements(elements: NftSet) -> dict[str, str]:
    return {_normalize(key): _normalize(value) for key, value in elements.items.items()}


def _normalize(text: str) -> str:
    """As :func:`_text` spells it."""
    if " . " in text:
        return " . ".join(map(_normalize, text.split(" . ")))
    if text.startswith("0x"):
        return str(int(text, 16))
    return text.strip('"').removesuffix("/32")


def _item(element: object) -> tuple[str, str]:
    match element:
        case [key, value]:
            return _text(key), _text(value)
        case key:
            return _text(key), ""


def _text(value: object) -> str:
    match value:
        case {"elem": {"val": inner}}:
            return _text(inner)
        case {"concat": parts}:
            return " . ".join(map(_text, parts))
        case {"prefix": {"addr": address, "len": length}}:
            return f"{address}/{length}"
        case {"goto": {"target": target}}:
            return f"goto {target}"
        case _:
            return str(value)
