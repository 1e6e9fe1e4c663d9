"""nft tables as values: their text, the smallest change between two, and what the kernel lists.

Each rule bears a digest of its own text as its comment. So the kernel's listing can be compared
with what was asked for, although nft prints rules in other words than it was given.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec

from swarmlet.net.plan.revisions import diff
from swarmlet.runtime.checkpoints import checkpoint, paced

# --- ruleset ------------------------------------------------------------------------------------


class NftSet(msgspec.Struct, frozen=True):
    """A set, or a map from text to text (a set's values are ""). ``kind`` is its declaration."""

    kind: str
    items: Mapping[str, str]

    @property
    def is_map(self) -> bool:
        """Whether it is a map."""
        return " : " in self.kind

    @property
    def is_dynamic(self) -> bool:
        """Whether what it holds is none of ours to say."""
        return "dynamic" in self.kind

    @property
    def has_intervals(self) -> bool:
        """Whether elements are ranges: nft 1.0.6 is not to be trusted to change those in place."""
        return "interval" in self.kind


class NftChain(msgspec.Struct, frozen=True):
    """Rules; with a ``hook`` if packets come here by themselves."""

    rules: tuple[str, ...]
    hook: str = ""


class NftTable(msgspec.Struct, frozen=True):
    """A table of one family."""

    family: str
    name: str
    sets: dict[str, NftSet] = msgspec.field(default_factory=dict[str, NftSet])
    chains: dict[str, NftChain] = msgspec.field(default_factory=dict[str, NftChain])

    @property
    def ref(self) -> str:
        """How commands name it."""
        return f"{self.family} {self.name}"


def rule_digest(rule: str) -> str:
    """The comment that a rule bears."""
    return hashlib.blake2b(rule.encode(), digest_size=6).hexdigest()


def replace_script(tables: Mapping[str, NftTable]) -> str:
    """One transaction that puts these tables in place of any of the same name."""
    lines = list(delete_script(tables.values()).splitlines())
    for table in tables.values():
        lines.append(f"table {table.ref} {{")
        for name, elements in table.sets.items():
            lines.append(_declaration(name, elements))
        for name, chain in table.chains.items():
            lines += [f"chain {name} {{", *_body(chain), "}"]
        lines.append("}")
    return "\n".join(lines) + "\n"


def delete_script(tables: Iterable[NftTable]) -> str:
    """One transaction that removes these tables, whether they are there or not."""
    # Adding first: deleting what is not there is an error.
    lines = [f"add table {table.ref}\ndelete table {table.ref}" for table in tables]
    return "\n".join(lines) + "\n"


def update_script(old: Mapping[str, NftTable], new: Mapping[str, NftTable]) -> str | None:
    """One transaction that makes ``new`` of ``old``, "" if they are equal.

    None if that is not safe or not worth it: then :func:`replace_script` is.
    """
    if old.keys() != new.keys():
        return None
    before: list[str] = []
    after: list[str] = []
    for key, table in new.items():
        if table is old[key]:
            continue
        if not _has_same_structure(old[key], table):
            return None
        new_chains, dead_chains = _chains(old[key], table)
        before += new_chains
        before += _elements(old[key], table)
        after += dead_chains
    lines = before + after
    return "\n".join(lines) + "\n" if lines else ""


def _has_same_structure(old: NftTable, new: NftTable) -> bool:
    """Whether sets and base chains are the same ones, and no ranges changed."""
    if {n: s.kind for n, s in old.sets.items()} != {n: s.kind for n, s in new.sets.items()}:
        return False
    if any(s.has_intervals and s.items != old.sets[n].items for n, s in new.sets.items()):
        return False
    return _hooks(old) == _hooks(new)


def _hooks(table: NftTable) -> dict[str, str]:
    return {name: chain.hook for name, chain in table.chains.items() if chain.hook}


def _chains(old: NftTable, new: NftTable) -> tuple[list[str], list[str]]:
    """Commands for new and changed chains, and those that remove dead ones."""
    fresh: list[str] = []
    rules: list[str] = []
    for name, chain in new.chains.items():
        old_chain = old.chains.get(name)
        if old_chain is chain or old_chain == chain:
            continue
        fresh.append(f"{'flush' if old_chain else 'add'} chain {new.ref} {name}")
        rules += [f"add rule {new.ref} {name} {line}" for line in _rules(chain)]
    dead = [name for name in old.chains if name not in new.chains]
    # All flushes first: a chain cannot go while another one's rule names it.
    removals = [f"flush chain {new.ref} {name}" for name in dead]
    removals += [f"delete chain {new.ref} {name}" for name in dead]
    return fresh + rules, removals


def _elements(old: NftTable, new: NftTable) -> Iterator[str]:
    for name, elements in new.sets.items():
        previous, current = old.sets[name].items, elements.items
        if previous is current:
            continue
        gone, updated = diff(previous, current)
        gone += (key for key in paced(updated) if key in previous)
        removed = [_element(key, previous[key]) for key in paced(gone)]
        added = [_element(key, value) for key, value in paced(updated.items())]
        if removed:
            yield f"delete element {new.ref} {name} {{ {', '.join(removed)} }}"
        if added:
            yield f"add element {new.ref} {name} {{ {', '.join(added)} }}"


def _element(key: str, value: str) -> str:
    return f"{key} : {value}" if value else key


def _declaration(name: str, elements: NftSet) -> str:
    word = "map" if elements.is_map else "set"
    items = ", ".join(_element(k, v) for k, v in paced(elements.items.items()))
    return f"{word} {name} {{ {elements.kind}; {f'elements = {{ {items} }}; ' if items else ''}}}"


def _body(chain: NftChain) -> Iterator[str]:
    if chain.hook:
        yield f"{chain.hook}; policy accept;"
    yield from _rules(chain)


def _rules(chain: NftChain) -> Iterator[str]:
    checkpoint()
    for rule in chain.rules:
        yield f'{rule} comment "{rule_digest(rule)}"'


# --- the kernel's listing -----------------------------------------------------------------------
# What ``nft -j list table`` says, as values that can be compared with a planned table.


class ObservedTable(msgspec.Struct, frozen=True):
    """A table of the kernel: the items of its sets, the digests of its chains' rules, its hooks."""

    sets: dict[str, dict[str, str]] = msgspec.field(default_factory=dict[str, dict[str, str]])
    chains: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict[str, tuple[str, ...]])
    hooks: frozenset[str] = frozenset()


class _Listed(msgspec.Struct, gc=False):
    """What is compared of a set, a chain or a rule. The maps of rules are long, and are skipped."""

    name: str = ""
    chain: str = ""
    policy: str = ""
    comment: str = ""
    elem: tuple[object, ...] = ()


_LISTING: Final = msgspec.json.Decoder(dict[str, list[dict[str, _Listed]]])


def parse_listing(document: bytes, planned: NftTable) -> ObservedTable:
    """Read the listing of a table; what packets filled is none of the plan's business."""
    dynamic_sets = {name for name, elements in planned.sets.items() if elements.is_dynamic}
    sets: dict[str, dict[str, str]] = {}
    chains: dict[str, list[str]] = {}
    hooks: set[str] = set()
    for entry in paced(_LISTING.decode(document)["nftables"]):
        ((kind, body),) = entry.items()
        if kind in {"set", "map"}:
            sets[body.name] = (
                {} if body.name in dynamic_sets else dict(map(_item, paced(body.elem)))
            )
        elif kind == "chain":
            chains.setdefault(body.name, [])
            if body.policy == "accept":
                hooks.add(body.name)
        elif kind == "rule":
            chains.setdefault(body.chain, []).append(body.comment)
    return ObservedTable(
        sets, {name: tuple(rules) for name, rules in chains.items()}, frozenset(hooks)
    )


def expected_listing(table: NftTable) -> ObservedTable:
    """What the listing of a planned table says once it is in the kernel."""
    return ObservedTable(
        {name: _planned_elements(elements) for name, elements in table.sets.items()},
        {name: tuple(map(rule_digest, chain.rules)) for name, chain in paced(table.chains.items())},
        frozenset(name for name, chain in table.chains.items() if chain.hook),
    )


def _planned_elements(elements: NftSet) -> dict[str, str]:
    return {_normalize(key): _normalize(value) for key, value in paced(elements.items.items())}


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
        case {"drop": None}:
            return "drop"
        case _:
            return str(value)
