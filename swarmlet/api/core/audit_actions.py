"""Names the action and the object of a request for the audit log, and the fields that it changes.

Words of an action come from the tables of routes, never from a client's text.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

import msgspec

from swarmlet.model.stack_plans import PlanKind

# The paths of GET requests that hand out keys or files, or open a terminal.
_RECORDED_GET: Final = re.compile(
    rb"/(?:swarm|swarm/unlockkey|swarmlet/backup|archive|export|get|attach/ws)/*$"
)

#: POST requests that change nothing. Only their refusals are kept.
HARMLESS_ACTIONS: Final = frozenset(
    {
        "container.resize", "container.wait", "exec.resize", "service.autoscale.dry-run",
        "service.check", "service.check-compose", "service.check-platform", "stack.check",
        "service.check-paths", "change.check", "image.lookup",
    }
)  # fmt: skip

#: Steps of a command whose changes have entries of their own. They are not kept if they succeed.
ROUTINE_ACTIONS: Final = frozenset({"image.connect", "stack.progress", "stack.wait"})

#: The fields of requests and specs whose values an entry shows, by action. None holds a secret.
_SHOWN: Final = {
    "change.check": "Services Replicas Networks Secrets Configs Volumes Stacks StackVolumes",
    "cluster-backup.check": "ForgetDamaged",
    "cluster-backup.enable": "Place Schedule Keep",
    "container.exec": "User Privileged",
    "network.connect": "Container",
    "network.disconnect": "Container",
    "node.update": "Role Availability",
    "service.create": "TaskTemplate.ContainerSpec.Image",
    "encryption.change": "Enabled",
    "service.forward": "Port",
    "service.run": "User WriteVolumes",
    "service.update": "Mode.Replicated.Replicas TaskTemplate.ContainerSpec.Image",
    "stack.deploy": "Kind Obsolete Replaces",
    "stack.grants": "Add Remove RemoveAll",
    "stack.progress": "State",
    "stack.rollback": "To",
    "task.exec": "Image User Privileged",
    "volume.move": "Node Source Force",
    "volume.restore": "Name Replace Discard Backup Node",
    "web-session.create": "Role Stacks",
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
    "GET backup": "swarm.backup",
    "POST restore": "swarm.restore",
    "POST daemon-port": "swarm.ports",
    "POST rebalance": "rebalance.start",
    "DELETE rebalance": "rebalance.cancel",
    "GET container.archive": "container.cp.out",
    "HEAD container.archive": "container.cp.stat",
    "PUT container.archive": "container.cp.in",
    "GET volume.archive": "volume.cp.out",
    "POST image.create": "image.pull",
    "GET image.get": "image.save",
    "POST stack.deployments": "stack.deploy",
    "POST stack.plans": "stack.deploy",
    "POST stack.plans.wait": "stack.wait",
    "POST stack.plans.cancel": "stack.cancel",
    "POST network.check": "network.repair",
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


def may_be_recorded(method: str, target: bytes) -> bool:
    """Whether a request may need an audit entry even if it is allowed. Runs for every request."""
    if method != "GET":
        return method != "HEAD"
    path = target.partition(b"?")[0]
    return _RECORDED_GET.search(unquote_to_bytes(path)) is not None


def route_action(method: str, pattern: tuple[str, ...], params: Mapping[str, str]) -> RequestAction:
    """The action of a request that has a route."""
    words = [word for word in pattern if word != "swarmlet" and not word.startswith("{")]
    if words == ["stacks", "deployments"] and method == "POST" and len(params) > 1:
        words = ["stacks", "progress"]
    return RequestAction(_name(method, words), next(iter(params.values()), ""))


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


def has_details(action: str) -> bool:
    """Whether the entries of an action show any values."""
    return action in _SHOWN


def details(action: str, changes: Mapping[str, object]) -> Iterator[str]:
    """``FIELD=VALUE`` for the changes whose values may be shown; one for each item of a list."""
    shown = tuple(f"{name}." for name in _SHOWN.get(action, "").lower().split())
    for path, value in changes.items():
        if f"{path.lower()}.".startswith(shown) and value is not False:
            items = value if isinstance(value, list) else [value]
            yield from (
                f"{path.rpartition('Spec.')[2]}={item}" for item in items if item not in ("", None)
            )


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
