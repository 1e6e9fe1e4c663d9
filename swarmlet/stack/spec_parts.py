"""Converts the commands, ports, mounts and restart policy of a stack's service. Pure."""

import re
from ipaddress import ip_address
from typing import Final, NamedTuple

from swarmlet.model import quantities
from swarmlet.model.json_types import Json
from swarmlet.stack import values
from swarmlet.stack.load import YamlNode
from swarmlet.stack.reader import standard_fields, valid_fields

#: The pieces of a command. Blanks end a word; the others add to it.
_PIECE: Final = re.compile(
    r"""(?P<gap>[ \t\r\n]+)|"(?P<double>(?:[^"\\]++|\\.)*+)"|'(?P<single>[^']*+)'"""
    r"""|\\(?P<escaped>.)|(?P<plain>[^ \t\r\n"'\\]+)|(?P<unclosed>.)""",
    re.DOTALL,
)
#: Matches quoted or escaped text (group 1), or a comment to the end of its line.
_COMMENT: Final = re.compile(r"""("(?:[^"\\]++|\\.)*+"|'[^']*+'|\\.)|(?<!\S)#[^\n]*""", re.DOTALL)
#: Between double quotes Docker's client keeps only what follows a backslash.
_ESCAPED: Final = re.compile(r"\\(.)", re.DOTALL)


def split_command(text: str) -> list[str]:
    """Split a command into words as Docker's client does, without comments.

    :mod:`shlex` is not used, because its time is quadratic in the length of a word.
    """
    words: list[list[str]] = [[]]
    for piece in _PIECE.finditer(_COMMENT.sub(lambda match: match[1] or "", text)):
        kind = piece.lastgroup or ""
        if kind == "unclosed":
            raise ValueError("a quote is not closed in this command")
        if kind == "gap":
            words.append([])
        else:
            words[-1].append(_ESCAPED.sub(r"\1", piece[kind]) if kind == "double" else piece[kind])
    return ["".join(pieces) for pieces in words if pieces]


class PortBinding(NamedTuple):
    """A published port, and the one address of a node that it is published at, "" for all."""

    spec: Json
    address: str = ""


#: Words for every address of both families.
_WILDCARDS: Final = frozenset({"[::]", "::"})


def convert_ports(node: YamlNode) -> list[PortBinding]:
    """The ports of one item of ``ports:``, in its long or its short form. Raises ValueError."""
    fields = {key: child.text for key, child in standard_fields(node).items()}
    if node.fields and "target" not in fields:
        return []
    if fields:
        if unknown_port_mode(node):
            fields["mode"] = "ingress"
        address = fields.pop("host_ip", "")
        specs = values.ports_from_fields(fields)
    else:
        address, text = values.split_port_address(node.text)
        specs = values.parse_short_port(text)
    return [PortBinding(spec, _address(address)) for spec in specs]


_RANGE: Final = re.compile(r"([0-9]{1,5})-([0-9]{1,5})")


def count_ports(node: YamlNode) -> int:
    """How many ports an item of ``ports:`` expands to at most, without expanding it."""
    texts = (node.fields.get(key, node).text for key in ("target", "published"))
    ranges = (match.groups() for text in texts for match in _RANGE.finditer(text))
    widest = max((int(last) - int(first) for first, last in ranges), default=0)
    return 1 + min(max(widest, 0), values.PORT_RANGE)


def unknown_port_mode(node: YamlNode) -> str:
    """A port's ``mode`` if that is unknown (Swarm treats it as ingress); else ""."""
    mode = node.fields.get("mode")
    return mode.text if mode and mode.text not in ("host", "ingress", "") else ""


def _address(text: str) -> str:
    """Normalize the address of a published port; "" for all addresses. Raises ValueError."""
    if not text or text in _WILDCARDS:
        return ""
    try:
        return str(ip_address(text.strip("[]")))
    except ValueError as exc:
        raise ValueError(
            f"an address of a node is wanted, not {quantities.quote_input(text)}"
        ) from exc


def convert_restart(text: str) -> Json:
    """Convert Compose's ``restart:`` to a restart policy; None for ``no``, as in Docker.

    Raises ValueError.
    """
    word, _, number = text.partition(":")
    match word:
        case "always" | "unless-stopped":
            return {"Condition": "any"}
        case "on-failure":
            attempts = {"MaxAttempts": quantities.parse_count(number)} if number else {}
            return {"Condition": "on-failure"} | attempts
        case "no" | "":
            return None
        case _:
            pass
    raise ValueError(
        "no, always, on-failure[:TIMES] or unless-stopped is wanted, not "
        f"{quantities.quote_input(text)}"
    )


#: Options below ``bind:``, ``volume:`` and ``tmpfs:``, and what ``--mount`` calls them.
_MOUNT_OPTIONS: Final = {
    ("bind", "propagation"): "bind-propagation",
    ("bind", "create_host_path"): "bind-create-mountpoint",
    ("bind", "recursive"): "bind-recursive",
    ("volume", "nocopy"): "volume-nocopy",
    ("volume", "subpath"): "volume-subpath",
    ("tmpfs", "size"): "tmpfs-size",
    ("tmpfs", "mode"): "tmpfs-mode",
}


#: The options of a mount's short form, as fields of the long form; some do nothing on Linux.
_SHORT_OPTIONS: Final = {
    "ro": {"readonly": "true"},
    "rw": {"readonly": "false"},
    "nocopy": {"volume-nocopy": "true"},
    **{
        word: {"bind-propagation": word}
        for word in ("shared", "slave", "private", "rshared", "rslave", "rprivate")
    },
    **{word: {} for word in ("cached", "delegated", "consistent")},
}


def mount_fields(node: YamlNode) -> dict[str, str]:
    """Convert one item of ``volumes:`` to the fields of ``--mount``. Raises ValueError."""
    if not node.fields:
        return parse_short_mount(node.text)
    declared = standard_fields(node)
    fields = {
        key: child.text
        for key, child in declared.items()
        if not isinstance(child.value, dict) and key != "consistency"
    }
    for (kind, key), option in _MOUNT_OPTIONS.items():
        inner = valid_fields(declared[kind].fields) if kind in declared else {}
        if key in inner:
            fields[option] = inner[key].text
    return fields


def parse_short_mount(text: str) -> dict[str, str]:
    """``[SOURCE:]TARGET[:ro]``: a path is a bind mount, a name a volume. Raises ValueError.

    Unknown options are ignored, as in Docker; :func:`unknown_mount_options` lists them.
    """
    parts = text.split(":")
    if len(parts) > 3 or not all(parts):
        raise ValueError(f"SOURCE:TARGET[:ro] is wanted, not {quantities.quote_input(text)}")
    if len(parts) == 1:
        return {"type": "volume", "target": parts[0]}
    source, target, *_ = parts
    fields = {"type": _mount_type(text), "source": source, "target": target}
    ignored = unknown_mount_options(text)
    for option in _options(text):
        if option not in ignored:
            fields |= _SHORT_OPTIONS[option]
    return fields


def _mount_type(text: str) -> str:
    return "bind" if text.startswith(("/", ".", "~")) else "volume"


def unknown_mount_options(text: str) -> dict[str, str]:
    """The options of a mount's short form that have no effect, each with the reason."""
    kind, reasons = _mount_type(text), {}
    for option in _options(text):
        if option in ("z", "Z"):
            reasons[option] = "label the folder for SELinux on the nodes"
        elif option not in _SHORT_OPTIONS:
            reasons[option] = "unknown mount option"
        elif not all(key.startswith((kind, "readonly")) for key in _SHORT_OPTIONS[option]):
            reasons[option] = f"no {kind} mount has it"
    return reasons


def _options(text: str) -> list[str]:
    return "".join(text.split(":")[2:]).split(",") if text.count(":") == 2 else []


#: Other tmpfs options of mount(8), which are passed on unchanged.
_TMPFS_OPTIONS: Final = frozenset(
    {
        *("exec", "noexec", "suid", "nosuid", "dev", "nodev", "sync", "async", "dirsync"),
        *("atime", "noatime", "diratime", "nodiratime", "relatime", "norelatime", "strictatime"),
        *("nostrictatime", "uid", "gid", "nr_blocks", "nr_inodes", "mpol"),
    }
)


def convert_tmpfs(text: str) -> Json:
    """The mount of one item of ``tmpfs:``. Raises ValueError."""
    target, _, options = text.partition(":")
    fields = {"type": "tmpfs", "target": target}
    pairs = []
    for option in filter(None, options.split(",")):
        key, _, value = option.partition("=")
        if key in _TMPFS_OPTIONS or (key == "size" and value.endswith("%")):
            pairs.append(option.split("=", 1))
        elif key == "ro":
            fields["readonly"] = "true"
        elif key in ("size", "mode"):
            fields[f"tmpfs-{key}"] = value
        elif key != "rw":
            raise ValueError(f"a tmpfs has no option {quantities.quote_input(option)}")
    mount = values.mount_from_fields(fields.items())
    if pairs:
        mount.setdefault("TmpfsOptions", {})["Options"] = pairs
    return mount
