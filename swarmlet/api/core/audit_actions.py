"""Names the action and the object of a request for the audit log, and the fields that it changes.

Words of an action come from the tables of routes, never from a client's text. The tables here are
for Docker's API; a route of swarmlet's own says the same in its declaration.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

import msgspec

from swarmlet.model.api_routes import AnyRoute, Recording
from swarmlet.model.stack_plans import PlanKind

#: The ends of the paths of GET requests that hand out keys or files, or open a terminal.
_RECORDED_GETS: Final = ("/swarm", "/swarm/unlockkey", "/archive", "/export", "/get", "/attach/ws")

#: POST requests that change nothing.
_HARMLESS: Final = ("container.resize", "container.wait", "exec.resize")

#: The fields of requests and specs whose values an entry shows, by action. None holds a secret.
_SHOWN: Final = {
    "container.exec": "User Privileged",
    "network.connect": "Container",
    "network.disconnect": "Container",
    "node.update": "Role Availability",
    "service.create": "TaskTemplate.ContainerSpec.Image",
    "service.update": "Mode.Replicated.Replicas TaskTemplate.ContainerSpec.Image",
}

#: Actions whose response has status 200, and reports a failure in its last line.
PROGRESS_ACTIONS: Final = frozenset(
    {"image.build", "image.load", "image.pull", "image.push", "plugin.pull", "plugin.push"}
)

#: The action of a handover, once its plan is admitted. All kinds come by one route.
PLAN_ACTIONS: Final = {
    PlanKind.DEPLOYMENT: "stack.deploy",
    PlanKind.RESTART: "stack.restart",
    PlanKind.START: "stack.start",
    PlanKind.STOP: "stack.stop",
    PlanKind.REMOVAL: "stack.remove",
}

#: The action of ``GET /swarm``, whose response has the join tokens.
READ_TOKENS: Final = "token.read"

_ENGINE_KINDS: Final = frozenset(
    {"containers", "exec", "images", "networks", "plugins", "volumes", "distribution", "system"}
)
_ENGINE_VERBS: Final = frozenset(
    {
        "archive", "attach", "changes", "checkpoints", "connect", "create", "df", "disable",
        "disconnect", "enable", "exec", "export", "get", "history", "json", "kill", "load", "logs",
        "pause", "prune", "pull", "push", "rename", "resize", "restart", "search", "set", "start",
        "stats", "stop", "tag", "top", "unpause", "update", "upgrade", "wait",
    }
)  # fmt: skip
_ENGINE_PATHS: Final = {
    ("auth",): "registry.login",
    ("build",): "image.build",
    ("build", "prune"): "build.prune",
    ("build", "cancel"): "build.cancel",
    ("commit",): "container.commit",
    ("grpc",): "build.connect",
    ("session",): "build.session",
}

# Plainer names for the actions that are derived from paths.
_RENAMED: Final = {
    "GET swarm": READ_TOKENS,
    "GET swarm.unlockkey": "unlock-key.read",
    "GET container.archive": "container.cp.out",
    "HEAD container.archive": "container.cp.stat",
    "PUT container.archive": "container.cp.in",
    "POST image.create": "image.pull",
    "GET image.get": "image.save",
}

_DEFAULT_VERBS: Final = {"GET": "read", "HEAD": "read", "DELETE": "remove"}

#: The query parameter that names the object of an action whose path has no name.
NAME_PARAMETERS: Final = {
    "container.create": "name",
    "container.commit": "container",
    "image.build": "t",
    "image.pull": "fromImage",
    "image.save": "names",
}


class RequestAction(NamedTuple):
    """An action such as ``service.update``, and the client's reference to its object, or ""."""

    name: str
    reference: str = ""


class AuditRules:
    """Decides which API requests the audit log records, and what their entries show."""

    def __init__(self, routes: Iterable[AnyRoute]) -> None:
        #: The actions of which only refusals are kept.
        self.harmless = set(_HARMLESS)
        #: The actions that are not kept if they succeed.
        self.routine = set[str]()
        self._shown = {action: names.split() for action, names in _SHOWN.items()}
        recorded_gets = list(_RECORDED_GETS)
        for route in routes:
            action = route_action(route.method, route.path.split("/")[1:], route)
            self._shown.setdefault(action, []).extend(route.audit.shows)
            if route.audit.keeps is Recording.ALWAYS:
                recorded_gets.append(re.sub(r"\{\w+\}", "[^/]+", route.path))
            elif route.audit.keeps is Recording.REFUSALS:
                self.harmless.add(action)
            elif route.audit.keeps is Recording.FAILURES:
                self.routine.add(action)
        self._recorded_get = re.compile(f"(?:{'|'.join(recorded_gets)})/*$".encode())

    def may_be_recorded(self, method: str, target: bytes) -> bool:
        """Whether a request may need an entry even if it is allowed. Runs for every request."""
        if method != "GET":
            return method != "HEAD"
        path = target.partition(b"?")[0]
        return self._recorded_get.search(unquote_to_bytes(path)) is not None

    def has_details(self, action: str) -> bool:
        """Whether the audit log shows any values of the request for this action."""
        return bool(self._shown.get(action))

    def details(self, action: str, changes: Mapping[str, object]) -> Iterator[str]:
        """``FIELD=VALUE`` for each change whose value may be shown, and each item of a list."""
        shown = tuple(f"{name.lower()}." for name in self._shown.get(action, ()))
        for path, value in changes.items():
            if f"{path.lower()}.".startswith(shown) and value is not False:
                name = path.rpartition("Spec.")[2]
                items = value if isinstance(value, list) else [value]
                yield from (f"{name}={item}" for item in items if item not in ("", None))


def route_action(method: str, pattern: Iterable[str], declared: AnyRoute | None) -> str:
    """The name under which the audit log records a request to a known route."""
    if declared and declared.audit.action and method == declared.method:  # a HEAD hands out nothing
        return declared.audit.action
    words = [word for word in pattern if word != "swarmlet" and not word.startswith("{")]
    return _name(method, words)


def engine_action(method: str, segments: tuple[str, ...]) -> RequestAction:
    """The action of a request that goes to an engine, which splits its path after decoding it."""
    parts = tuple(filter(None, "/".join(segments).split("/")))
    parts = parts[next((n + 1 for n, word in enumerate(parts[:2]) if word == "libpod"), 0) :]
    if parts in _ENGINE_PATHS:
        return RequestAction(_ENGINE_PATHS[parts])
    if not parts or parts[0] not in _ENGINE_KINDS:
        return RequestAction("unknown")
    kind, *rest = parts[:-1] if parts[-2:] == ("attach", "ws") else parts
    verbs = [rest.pop()] if rest and rest[-1] in _ENGINE_VERBS and method != "DELETE" else []
    return RequestAction(_name(method, [kind, *verbs]), "/".join(rest))


def _name(method: str, words: list[str]) -> str:
    kind, *verbs = (word for word in words if word != "json")
    name = ".".join([kind.removesuffix("s"), *verbs])
    if renamed := _RENAMED.get(f"{method} {name}"):
        return renamed
    if verbs and method != "DELETE":
        return name
    return f"{name}.{_DEFAULT_VERBS.get(method, 'update')}"


def changed_fields(before: object, after: object, path: str = "") -> Iterator[tuple[str, object]]:
    """The API names and new values of the fields in which two specs differ. A list is one field."""
    if before is after or before == after:
        return
    sample = after if before is None else before
    prefix = f"{path}." if path else ""
    if isinstance(sample, dict):
        old, new = (side if isinstance(side, dict) else {} for side in (before, after))
        for key in old | new:
            yield from changed_fields(old.get(key), new.get(key), f"{prefix}{key}")
    elif isinstance(sample, msgspec.Struct) and sample.__struct_fields__:
        for name, api_name in zip(
            sample.__struct_fields__, sample.__struct_encode_fields__, strict=True
        ):
            old_value, new_value = getattr(before, name, None), getattr(after, name, None)
            is_in_both = before is not None and after is not None
            if is_in_both or old_value or new_value:
                yield from changed_fields(old_value, new_value, prefix + api_name)
    else:
        yield path, after
