"""``x-swarmlet``: the settings that only swarmlet has. Pure.

Below ``deploy``, ``x-swarmlet: {lb: {sticky: client-ip}}`` is equivalent to the label
``swarmlet.lb.sticky=client-ip``. At the top of a file it has the settings of the whole stack.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.model import label_places
from swarmlet.model.https import headers, options
from swarmlet.model.https.routes import unnumbered
from swarmlet.model.labels import Place
from swarmlet.model.network_policies import labels as network_policy
from swarmlet.model.service_labels import PREFIX, SETTINGS
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping
from swarmlet.stack.problems import Diagnostics, SourceLocation, format_path
from swarmlet.stack.reader import FieldReader

EXTENSION_KEY: Final = "x-swarmlet"
ATOMIC: Final = "atomic"

#: The settings of a service, without the prefix of their labels.
_SERVICE_KEYS: Final = sorted(
    label.removeprefix(PREFIX)
    for label in SETTINGS[Place.SERVICE] | SETTINGS[Place.CONTAINER]
    if label.startswith(PREFIX)
)
_GROUPS: Final = sorted({key.partition(".")[0] for key in _SERVICE_KEYS})

_BELOW_DEPLOY: Final = "directly below deploy: of a service"
_AT_THE_TOP: Final = "at the top of the file"

#: The name of a whole route, and the numbers that labels do not have: the first route of a list has
#: none, and neither has a setting of all routes.
_ROUTE: Final = re.compile(r"^http(\.[0-9]+)?(?![^.])")
_OF_ALL_ROUTES: Final = re.compile(r"^http\.(1\.|[0-9]+\.(?=canary-header$))")
_ROUTE_WANTED: Final = "a route is wanted, such as {hosts: [shop.example.com], port: 8080}"

_POLICY_LISTS: Final = (network_policy.FROM.name, network_policy.TO.name)

_ROUTE_GUARDS: Final = (options.ALLOW.name, options.PASSWORD.name, options.LOGIN.name)

_HEADERS: Final = (options.REQUEST_HEADERS.name, options.RESPONSE_HEADERS.name)
#: The settings whose value may be a mapping.
_MAPPINGS: Final = (*_HEADERS, options.REDIRECT_PATHS.name)

KeyPath = Sequence[str | int]


# --- settings of a service ----------------------------------------------------------------------


class ExtensionLabels(NamedTuple):
    """The labels that ``deploy.x-swarmlet`` sets, on the service and on its containers."""

    service: dict[str, str]
    container: dict[str, str]


def convert_extensions(deploy: FieldReader) -> ExtensionLabels:
    """Convert ``deploy.x-swarmlet`` to labels, and report its unknown keys."""
    labels = ExtensionLabels({}, {})
    node = deploy.fields.get(EXTENSION_KEY)
    if node is None or node.blank:
        return labels
    if not isinstance(node.value, dict):
        deploy.refuse(EXTENSION_KEY, "a mapping is wanted, such as {lb: {sticky: client-ip}}")
        return labels
    for name, path, leaf in _leaves(node, "", deploy.path_of(EXTENSION_KEY)):
        label = unnumbered(PREFIX + name)
        if leaf.bad or (leaf.blank and name in _GROUPS):
            continue
        if _ROUTE.fullmatch(name):
            deploy.findings.report(leaf.mark, path, _ROUTE_WANTED)
        elif label.removeprefix(PREFIX) not in _SERVICE_KEYS:
            message = _explain_unknown(_ROUTE.sub("http", name, count=1), deploy.findings)
            deploy.findings.report(leaf.mark, path, message)
        elif any(
            isinstance(item.value, list | dict) for item in (*leaf.items, *leaf.fields.values())
        ):
            deploy.findings.report(leaf.mark, path, "a text or a list of texts is wanted")
        elif label in _POLICY_LISTS + _ROUTE_GUARDS and not _text(leaf):  # e.g. unset variable
            remedy = "write none" if label in _POLICY_LISTS else "give one"
            message = f"an empty value would allow everything; {remedy}, or remove the key"
            deploy.findings.report(leaf.mark, path, message)
        elif text := _header_text(leaf) if label in _HEADERS else _text(leaf):
            _check_items(label, leaf, path, deploy.findings)
            owner = labels.service if label in SETTINGS[Place.SERVICE] else labels.container
            owner[PREFIX + name] = text
    return labels


def _check_items(name: str, leaf: YamlNode, path: str, findings: Diagnostics) -> None:
    """Report each invalid item of a list at its own line, if the label's items are independent."""
    label = SETTINGS[Place.SERVICE].get(name)
    if label is None or not label.is_list:
        return
    for index, item in enumerate(leaf.items):
        if not (item.blank or item.bad) and (reason := label.problem({name: item.text})):
            findings.report(item.mark, f"{path}[{index}]", reason)


def _explain_unknown(name: str, findings: Diagnostics) -> str:
    if name == ATOMIC:
        return f"this is a setting of the stack; it belongs in {EXTENSION_KEY} {_AT_THE_TOP}"
    if advice := label_places.how_to_set(PREFIX + name):
        return f"a service has no such setting; {advice}"
    parent = name.rpartition(".")[0]
    if label := SETTINGS[Place.SERVICE].get(PREFIX + parent):
        return f"{parent} takes a value, not further keys. {label.help}"
    siblings = [key for key in _SERVICE_KEYS if key.partition(".")[0] == name.partition(".")[0]]
    if similar := _similar_key(name, findings):
        return f"swarmlet has no such setting; did you mean {similar}?"
    # The name of their group would make any two keys seem alike.
    hint = "" if siblings else findings.hint(name, _SERVICE_KEYS)
    return f"swarmlet has no such setting{hint or '; there are ' + ', '.join(siblings or _GROUPS)}"


def _similar_key(name: str, findings: Diagnostics) -> str:
    label = label_places.similar_label(name) if findings.can_compare(len(_SERVICE_KEYS)) else ""
    return key if (key := label.removeprefix(PREFIX)) in _SERVICE_KEYS else ""


def label_locations(service: FieldReader) -> dict[str, tuple[SourceLocation, str]]:
    """Map each label of a service or its containers to its location and key path in the file."""
    deploy, locations = service.child("deploy"), {}
    for owner in (service, deploy):
        labels = pairs_to_mapping(owner.fields["labels"]).fields if "labels" in owner else {}
        for label, node in labels.items():
            locations[label] = node.mark, f"{owner.path_of('labels')}.{label}"
    if EXTENSION_KEY in deploy:
        leaves = _leaves(deploy.fields[EXTENSION_KEY], "", deploy.path_of(EXTENSION_KEY))
        for name, path, leaf in leaves:
            if _text(leaf):
                locations[PREFIX + name] = leaf.mark, path
    return locations


def _leaves(node: YamlNode, name: str, path: str) -> Iterator[tuple[str, str, YamlNode]]:
    """Yield each setting's name, its path in the file and its value. Routes may be a list."""
    if name == "http" and isinstance(node.value, list):
        for index, route in enumerate(node.items):
            yield from _leaves(route, f"http.{index + 1}", f"{path}[{index}]")
    elif isinstance(node.value, dict) and unnumbered(PREFIX + name) not in _MAPPINGS:
        for key, child in node.fields.items():
            yield from _leaves(child, f"{name}.{key}" if name else key, f"{path}.{key}")
    else:
        yield _OF_ALL_ROUTES.sub("http.", name) if "[" in path else name, path, node


def _text(node: YamlNode) -> str:
    if isinstance(node.value, bool):
        return str(node.value).lower()
    if isinstance(node.value, dict):
        return ",".join(f"{name}={value.text}" for name, value in node.fields.items())
    return ",".join(item.text for item in node.items or [node] if not item.blank)


def _header_text(node: YamlNode) -> str:
    """Convert the headers in a stack file to the value of a label.

    Each entry of a mapping or a list is one header, whatever commas its value has.
    """
    if isinstance(node.value, dict):
        return headers.header_label([(name, _text(value)) for name, value in node.fields.items()])
    if not node.items:
        return headers.join_headers([_text(node)])
    entries = (item.text.strip() for item in node.items if not item.blank)
    try:
        return headers.header_label([headers.parse_header(entry) for entry in entries])
    except ValueError:
        return _text(node)  # the check of the items reports it


# --- misspelt and misplaced ---------------------------------------------------------------------

#: A key's name without its ``x-``, and what follows the name.
_KEY_PARTS: Final = re.compile(r"(?:x[\s._-]*)?([a-z]+)(.*)", re.DOTALL)

#: Mappings whose keys are names that the user chose.
_USER_KEYED: Final = frozenset(
    {
        *("services", "networks", "volumes", "secrets", "configs", "depends_on", "environment"),
        *("labels", "sysctls", "driver_opts", "options", "args", "extra_hosts", "aux_addresses"),
    }
)


def resembles_extension(key: str) -> bool:
    """Whether a key is ``x-swarmlet`` in some spelling, or begins with it."""
    parts = _KEY_PARTS.fullmatch(key.casefold())
    return parts is not None and (
        parts[1].startswith("swarmlet") or label_places.resembles_swarmlet(parts[1])
    )


def advise_on_extension(key: str, node: YamlNode, path: KeyPath) -> str:
    """Return advice for a misspelt or misplaced ``x-swarmlet`` key."""
    of_stack = node.fields.keys() == {ATOMIC}
    place = _AT_THE_TOP if of_stack else _BELOW_DEPLOY
    if key == EXTENSION_KEY:
        return f"{EXTENSION_KEY} belongs {place}"
    if not node.fields and label_places.how_to_set(label := key.removeprefix("x-")):
        return f"write {EXTENSION_KEY}: {{{label.removeprefix(PREFIX)}: …}} {place}"
    is_in_place = not path if of_stack else _is_deploy(path)
    return f"did you mean {EXTENSION_KEY}?" + ("" if is_in_place else f" It belongs {place}")


def advise_on_setting(key: str) -> str:
    """Advice for a setting that was written outside ``x-swarmlet``; "" if the key is no setting."""
    if key == ATOMIC:
        return f"belongs in {EXTENSION_KEY} {_AT_THE_TOP}"
    is_setting = key in _GROUPS or key in _SERVICE_KEYS
    return f"belongs in {EXTENSION_KEY}, {_BELOW_DEPLOY}" if is_setting else ""


def warn_of_ignored_extensions(document: YamlNode, findings: Diagnostics) -> None:
    """Warn of each ``x-`` key of one file that is meant for swarmlet and has no effect.

    A top-level key that aliases refer to gets no warning: it takes effect at those aliases.
    """
    for path, owner, key in _extension_keys(document, (), has_names=False):
        node = owner.fields[key]
        if key == EXTENSION_KEY and not path:
            _check_stack_settings(node, owner.keys[key], findings)
        elif not (key == EXTENSION_KEY and _is_deploy(path)) and (path or not _is_aliased(node)):
            message = f"has no effect; {advise_on_extension(key, node, path)}"
            findings.warn(owner.keys[key], format_path([*path, key]), message)


def _extension_keys(
    node: YamlNode, path: KeyPath, *, has_names: bool
) -> Iterator[tuple[KeyPath, YamlNode, str]]:
    """Yield (path, mapping, key) for each ``x-`` key that resembles ``x-swarmlet``."""
    for index, item in enumerate(node.items):
        if item.fields:
            yield from _extension_keys(item, (*path, index), has_names=False)
    for key, child in node.fields.items():
        if key.startswith("x-") and not has_names:
            if resembles_extension(key):
                yield path, node, key
        elif child.fields or child.items:
            of_names = key in _USER_KEYED and not has_names
            yield from _extension_keys(child, (*path, key), has_names=of_names)


def _check_stack_settings(node: YamlNode, mark: SourceLocation, findings: Diagnostics) -> None:
    if node.aliased or node.blank or node.text.startswith("$"):  # a variable may be empty
        return
    if not isinstance(node.value, dict) and not _is_aliased(node):
        message = f"has no effect; a mapping is wanted, such as {{{ATOMIC}: true}}"
        findings.warn(mark, EXTENSION_KEY, message)
    for key, child in node.fields.items():
        if key == ATOMIC or _is_aliased(child):
            continue
        if advice := advise_on_setting(key):
            message = f"has no effect here; it {advice}"
        else:
            hint = findings.hint(key, [ATOMIC]) or (
                f"; those of a service belong {_BELOW_DEPLOY}"
                if child.fields or _similar_key(key, findings)
                else f"; there is only {ATOMIC}"
            )
            message = f"has no effect: a stack has no such setting{hint}"
        findings.warn(node.keys[key], f"{EXTENSION_KEY}.{key}", message)


def _is_deploy(path: KeyPath) -> bool:
    return len(path) == 3 and (path[0], path[2]) == ("services", "deploy")


def _is_aliased(node: YamlNode) -> bool:
    return node.aliased or any(map(_is_aliased, (*node.items, *node.fields.values())))
