"""nft tables as values: their text, the commands between two, and the kernel's listing of one.

Each rule has a digest of its text as its comment. So the kernel's listing can be compared with the
plan, although nft prints a rule differently from how it was written.
"""

import enum
import hashlib
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from itertools import accumulate
from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from swarmlet.net.plan.constants import STICKY_SEED, TABLE
from swarmlet.net.plan.nft_names import kernel_name, with_kernel_names
from swarmlet.net.plan.revisions import diff
from swarmlet.runtime.checkpoints import checkpoint, paced

# --- sets ---------------------------------------------------------------------------------------


class NftType(enum.StrEnum):
    """The type of a set's key or a map's value.

    Each has a name in nft, and so a fixed byte order. A map declared by ``typeof`` has none: nft
    1.1.7 swaps the bytes of its keys. Such a map belongs into its rule, which gives it the types.
    """

    ADDRESS = "ipv4_addr"
    INTERFACE = "ifname"
    MAC = "ether_addr"
    PROTOCOL = "inet_proto"
    PORT = "inet_service"
    VERDICT = "verdict"


class SetOption(enum.StrEnum):
    """An option of an nft set. Rules fill the dynamic ones: unbounded, up to 256, or for 1 s."""

    INTERVAL = "flags interval"
    DYNAMIC = "flags dynamic"
    SAMPLE = "flags dynamic; size 256"
    CACHE = "flags dynamic, timeout; timeout 1s; size 8192"
    COUNTER = "counter"


class Goto(msgspec.Struct, frozen=True, gc=False):
    chain: str

    def __str__(self) -> str:
        return f"goto {self.chain}"


class NftSet(msgspec.Struct, frozen=True):
    """A set, whose ``items`` have the value "", or a map. A key of several types is a tuple."""

    key_types: tuple[NftType, ...]
    items: Mapping[Any, str | Goto]
    value_type: NftType | None = None
    option: SetOption | None = None

    @property
    def declaration(self) -> str:
        types = _pair(key_text(self.key_types), self.value_type or "")
        return f"type {types}" + (f"; {self.option}" if self.option else "")

    def item_texts(self) -> dict[str, str]:
        key_format = key_text(
            tuple('"%s"' if t is NftType.INTERFACE else "%s" for t in self.key_types)
        )
        return {key_format % key: str(value) for key, value in paced(self.items.items())}

    def element_texts(self) -> Iterable[str]:
        if self.key_types == (NftType.ADDRESS,) and not self.value_type:
            return self.items  # the only sets that are large
        return (_pair(key, value) for key, value in self.item_texts().items())


def key_text(key: object) -> str:
    """A set's key as ``nft -j list`` has it: its parts, joined by dots and without quotes."""
    return " . ".join(map(str, key)) if isinstance(key, tuple) else str(key)


def _kernel_elements(nft_set: NftSet) -> str:
    text = ", ".join(nft_set.element_texts())
    return with_kernel_names(text) if nft_set.value_type else text


def _pair(key: str, value: str) -> str:
    return f"{key} : {value}" if value else key


# --- rules --------------------------------------------------------------------------------------


class Choice(msgspec.Struct, frozen=True):
    """A weighted choice of an address or a chain: random, or if ``sticky`` by client address."""

    targets: tuple[str, ...]
    weights: tuple[int, ...]
    sticky: bool = False

    def text(self, keyword: str, prefix: str = "", suffix: str = "") -> str:
        """The choice in nft's syntax, such as ``numgen random mod 3 map { 0 : A, 1-2 : B }``."""
        ranges = (
            f"{end - 1 if weight == 1 else f'{end - weight}-{end - 1}'} : {prefix}{target}{suffix}"
            for target, weight, end in zip(
                paced(self.targets), self.weights, accumulate(self.weights), strict=True
            )
        )
        number = f"numgen random mod {sum(self.weights)}"
        if self.sticky:
            number = f"jhash ip saddr mod {sum(self.weights)} seed {STICKY_SEED:#x}"
        return f"{number} {keyword} {{ {', '.join(ranges)} }}"


class MarkConnection(msgspec.Struct, frozen=True):
    """The rule that sets bits of the connection mark."""

    bits: int

    def __str__(self) -> str:
        return f"ct mark set ct mark or {self.bits:#x}"


class Dnat(msgspec.Struct, frozen=True, dict=True):
    """The rule that redirects a connection to a backend. ``port`` 0 keeps the port."""

    backend: str | Choice
    protocol: str = ""
    port: int = 0

    def __str__(self) -> str:
        return self._text

    @cached_property
    def _text(self) -> str:
        match = f"meta l4proto {self.protocol} " if self.protocol else ""
        if isinstance(self.backend, str):
            return f"{match}dnat to {self.backend}" + (f":{self.port}" if self.port else "")
        family, suffix = ("ip ", f" . {self.port}") if self.port else ("", "")
        return f"{match}dnat {family}to {self.backend.text('map', suffix=suffix)}"


class GotoPool(msgspec.Struct, frozen=True):
    """The rule that balances a large service by jumping to one of its chains of backends."""

    chains: Choice

    def __str__(self) -> str:
        return self.chains.text("vmap", prefix="goto ")


class Drop(msgspec.Struct, frozen=True):
    """The rule that drops a packet."""

    def __str__(self) -> str:
        return "drop"


#: Rules that change with tasks are typed, and are sent by netlink. Text needs libnftables.
Rule = str | MarkConnection | Dnat | GotoPool | Drop


def balancing_rules(rule: Dnat | GotoPool) -> tuple[Rule, ...]:
    """The rule that picks a connection's backend, and after it a drop if it uses a map.

    A packet that is inside a rule while the kernel replaces it finds the rule's map empty. Without
    a backend it would be refused. If it is dropped, its client repeats it.
    """
    has_map = isinstance(rule, GotoPool) or isinstance(rule.backend, Choice)
    return (rule, Drop()) if has_map else (rule,)


class NftChain(msgspec.Struct, frozen=True):
    """A chain of rules. A base chain has a ``hook``."""

    rules: tuple[Rule, ...]
    hook: str = ""


# --- tables and commands ------------------------------------------------------------------------


class NftTable(msgspec.Struct, frozen=True):
    family: str
    name: str
    sets: dict[str, NftSet] = {}
    chains: dict[str, NftChain] = {}

    @property
    def ref(self) -> str:
        """The family and the name, as commands have them."""
        return f"{self.family} {self.name}"


#: Our two tables, empty.
IP_TABLE: Final = NftTable("ip", TABLE)
BRIDGE_TABLE: Final = NftTable("bridge", TABLE)

#: Tables that exist only for network policies: for IPv6 clients, and for the seals of bridge ports.
IPV6_TABLE: Final = NftTable("ip6", TABLE)
SEAL_TABLE: Final = NftTable("inet", TABLE)


class ChainCommand(msgspec.Struct, frozen=True):
    """A command that adds, empties or deletes a chain."""

    verb: Literal["add", "flush", "delete"]
    table: NftTable
    chain: str

    def __str__(self) -> str:
        return f"{self.verb} chain {self.table.ref} {kernel_name(self.chain)}"


class AddRule(msgspec.Struct, frozen=True):
    table: NftTable
    chain: str
    rule: Rule

    def __str__(self) -> str:
        return f"add rule {self.table.ref} {kernel_name(self.chain)} {_commented(self.rule)}"


class ElementCommand(msgspec.Struct, frozen=True):
    """A command that adds ``elements`` to the set ``name``, or deletes them."""

    verb: Literal["add", "delete"]
    table: NftTable
    name: str
    elements: NftSet

    def __str__(self) -> str:
        elements = _kernel_elements(self.elements)
        return f"{self.verb} element {self.table.ref} {kernel_name(self.name)} {{ {elements} }}"


class SetCommand(msgspec.Struct, frozen=True):
    """A command that adds an empty set of ``table``, or deletes a set."""

    verb: Literal["add", "delete"]
    table: NftTable
    name: str

    def __str__(self) -> str:
        body = f" {{ {self.table.sets[self.name].declaration}; }}" if self.verb == "add" else ""
        return f"{self.verb} set {self.table.ref} {kernel_name(self.name)}{body}"


NftCommand = ChainCommand | AddRule | ElementCommand | SetCommand


def rule_digest(rule: Rule) -> str:
    """The digest of a rule's text, which is the rule's comment in the kernel."""
    return hashlib.blake2b(str(rule).encode(), digest_size=6).hexdigest()


def _commented(rule: Rule) -> str:
    checkpoint()
    text = str(rule)
    return f'{with_kernel_names(text)} comment "{rule_digest(text)}"'


def to_script(commands: Iterable[NftCommand]) -> str:
    return "".join(f"{command}\n" for command in commands)


def replace_script(tables: Mapping[str, NftTable]) -> str:
    """A script that creates these tables, and replaces any of the same name."""
    lines: list[str] = []
    for table in tables.values():
        lines.append(f"table {table.ref} {{")
        for name, nft_set in table.sets.items():
            keyword = "map" if nft_set.value_type else "set"
            items = _kernel_elements(nft_set)
            elements = f"elements = {{ {items} }}; " if items else ""
            lines.append(f"{keyword} {kernel_name(name)} {{ {nft_set.declaration}; {elements}}}")
        for name, chain in table.chains.items():
            hook = [f"{chain.hook}; policy accept;"] if chain.hook else []
            lines += [f"chain {kernel_name(name)} {{", *hook, *map(_commented, chain.rules), "}"]
        lines.append("}")
    return delete_script(tables.values()) + "\n".join(lines) + "\n"


def delete_script(tables: Iterable[NftTable]) -> str:
    """A script that deletes these tables. It adds each first, so a missing one is no error."""
    return "".join(f"add table {table.ref}\ndelete table {table.ref}\n" for table in tables)


def diff_tables(
    old: Mapping[str, NftTable], new: Mapping[str, NftTable]
) -> list[NftCommand] | None:
    """The commands that turn ``old`` into ``new``; None if only :func:`replace_script` can."""
    if old.keys() != new.keys():
        return None
    changes: list[NftCommand] = []
    removals: list[NftCommand] = []
    for key, table in new.items():
        if table is old[key]:
            continue
        if _needs_reload(old[key], table):
            return None
        changes += (SetCommand("add", table, n) for n in table.sets if n not in old[key].sets)
        changes += (*_chain_changes(old[key], table), *_element_changes(old[key], table))
        unused = [name for name in old[key].chains if name not in table.chains]
        # All flushes first: a chain cannot be deleted while a rule refers to it.
        removals += (ChainCommand("flush", table, name) for name in unused)
        removals += (ChainCommand("delete", table, name) for name in unused)
        removals += (SetCommand("delete", table, n) for n in old[key].sets if n not in table.sets)
    return changes + removals


def _needs_reload(old: NftTable, new: NftTable) -> bool:
    """Whether hooks, maps, ranges (nft 1.0.6) or the types of sets differ."""
    changed = [name for name, nft_set in new.sets.items() if old.sets.get(name) is not nft_set]
    for name in (*changed, *old.sets.keys() - new.sets.keys()):
        before, after = old.sets.get(name), new.sets.get(name)
        if before and after:
            if _structure(before) != _structure(after):
                return True
        elif any(s.value_type or s.option is SetOption.INTERVAL for s in (before, after) if s):
            return True
    return _hooks(old) != _hooks(new)


def _structure(nft_set: NftSet) -> object:
    ranges = nft_set.option is SetOption.INTERVAL and nft_set.items
    return nft_set.key_types, nft_set.value_type, nft_set.option, ranges


def _hooks(table: NftTable) -> dict[str, str]:
    return {name: chain.hook for name, chain in table.chains.items() if chain.hook}


def _chain_changes(old: NftTable, new: NftTable) -> list[NftCommand]:
    """Commands for new and changed chains. Rules come last, since they may refer to new chains."""
    chains: list[NftCommand] = []
    rules: list[NftCommand] = []
    for name, chain in new.chains.items():
        old_chain = old.chains.get(name)
        if old_chain is not chain and old_chain != chain:
            checkpoint()
            chains.append(ChainCommand("flush" if old_chain else "add", new, name))
            rules += (AddRule(new, name, rule) for rule in chain.rules)
    return chains + rules


def _element_changes(old: NftTable, new: NftTable) -> Iterator[ElementCommand]:
    for name, nft_set in new.sets.items():
        previous = old.sets[name].items if name in old.sets else {}
        if previous is nft_set.items:
            continue
        gone, added = diff(previous, nft_set.items)
        gone += (key for key in paced(added) if key in previous)
        if gone:
            removed = {key: previous[key] for key in paced(gone)}
            yield ElementCommand("delete", new, name, replace(nft_set, items=removed))
        if added:
            yield ElementCommand("add", new, name, replace(nft_set, items=added))


# --- the kernel's listing -----------------------------------------------------------------------


class ObservedTable(msgspec.Struct, frozen=True):
    """A table with the kernel's names: set elements, rule digests by chain, and base chains."""

    sets: dict[str, dict[str, str]] = {}
    chains: dict[str, tuple[str, ...]] = {}
    hooks: frozenset[str] = frozenset()


class _Listed(msgspec.Struct, gc=False):
    """The compared fields of a listed set, chain or rule. Rules' long maps are not decoded."""

    name: str = ""
    chain: str = ""
    policy: str = ""
    comment: str = ""
    elem: tuple[object, ...] = ()
    flags: object = None


_LISTING: Final = msgspec.json.Decoder(dict[str, list[dict[str, _Listed]]])


def parse_listing(document: bytes, planned: NftTable) -> ObservedTable:
    """Parse the output of ``nft -j list table``. The elements of dynamic sets are ignored.

    A table with a flag is dormant, or owned by another program. It counts as empty, so that it is
    loaded again.
    """
    empty = ObservedTable({}, {}, frozenset())
    try:
        entries = _LISTING.decode(document)["nftables"]
    except msgspec.DecodeError:
        return empty  # nft 1.0.6 breaks off at a table's flags, and reports success
    dynamic = {SetOption.DYNAMIC, SetOption.SAMPLE, SetOption.CACHE}
    dynamic_sets = {kernel_name(name) for name, s in planned.sets.items() if s.option in dynamic}
    sets: dict[str, dict[str, str]] = {}
    chains: dict[str, list[str]] = {}
    hooks: set[str] = set()
    for entry in paced(entries):
        ((kind, body),) = entry.items()
        if kind == "table" and body.flags:
            return empty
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
    return ObservedTable(
        {kernel_name(name): _expected_items(nft_set) for name, nft_set in table.sets.items()},
        {
            kernel_name(name): tuple(map(rule_digest, chain.rules))
            for name, chain in paced(table.chains.items())
        },
        frozenset(map(kernel_name, _hooks(table))),
    )


def _expected_items(nft_set: NftSet) -> dict[str, str]:
    items = {key_text(key): str(value) for key, value in paced(nft_set.items.items())}
    if nft_set.option is SetOption.INTERVAL:  # nft lists a subnet of one address as the address
        return {key.replace("/32", ""): value for key, value in items.items()}
    if nft_set.value_type:
        return {key: with_kernel_names(verdict) for key, verdict in paced(items.items())}
    return items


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
