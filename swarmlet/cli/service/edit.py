"""Applies the options of ``service create`` and ``update`` to a ``ServiceSpec`` in JSON."""

import copy
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarmlet.cli.common.generated_options import GeneratedValues, OptionValue
from swarmlet.cli.common.values import capability, parse_command, parse_env
from swarmlet.cli.errors import BadValue, parse_option
from swarmlet.cli.https import flag_reach
from swarmlet.cli.https import flags as route_flags
from swarmlet.cli.service.flags import (
    CONTAINER,
    LABELS,
    MANY,
    SCALARS,
    SWITCHES,
    RepeatedFlag,
)
from swarmlet.cli.service.logins import auth_header
from swarmlet.model import quantities
from swarmlet.model.https import routes as http_routes
from swarmlet.model.json_types import Json
from swarmlet.model.labels import Label, Place
from swarmlet.runtime.plain_text import file_encoding

_MODES: Final = {
    "replicated": {"Replicated": {"Replicas": 1}},
    "global": {"Global": {}},
    "replicated-job": {"ReplicatedJob": {"TotalCompletions": 1}},
    "global-job": {"GlobalJob": {}},
}

#: Lists that Docker's client sorts.
_SORTED: Final = ("Ulimits", "CapabilityAdd", "CapabilityDrop")

#: The defaults of a new update or rollback section. Without the parallelism, an update would
#: replace all tasks at once. A monitor time, as Docker's client sends it, would end the trial of
#: new versions early.
_UPDATE: Final = {"Parallelism": 1}
_SECTIONS: Final[dict[tuple[str, ...], Json]] = {
    ("UpdateConfig",): _UPDATE,
    ("RollbackConfig",): _UPDATE,
    ("TaskTemplate", "RestartPolicy"): {"Condition": "any", "Delay": 5 * quantities.NANOS},
}


class ServiceOptions(NamedTuple):
    """The changes that a command's options make to a service's spec; by default none."""

    generated: GeneratedValues = GeneratedValues()
    all_routes: bool = False
    replicas: str | None = None
    max_concurrent: str | None = None
    env_file: tuple[str, ...] = ()
    no_healthcheck: bool = False
    with_registry_auth: bool = False
    no_resolve_image: bool = False

    # Only for a new service.
    name: str = ""
    mode: str = "replicated"
    route: tuple[str, ...] = ()

    # Only for an update.
    image: str | None = None
    args: str | None = None
    force: bool = False
    #: What ``force`` adds to the count of forced updates.
    force_step: int = 1
    route_add: tuple[str, ...] = ()
    route_rm: tuple[str, ...] = ()


def build_spec(image: str, args: Sequence[str], options: ServiceOptions) -> Json:
    container: dict[str, Json] = {"Image": image, "Init": False}
    if args:
        container["Args"] = list(args)
    spec: Json = {
        "Name": options.name,
        "Labels": {},
        "TaskTemplate": {"ContainerSpec": container},
    }
    spec["Mode"] = copy.deepcopy(_MODES[options.mode])
    if not spec["Name"]:
        del spec["Name"]
    _apply(spec, options)
    job = spec["Mode"].get("ReplicatedJob")
    if job is not None:
        job.setdefault("MaxConcurrent", job["TotalCompletions"])
    return spec


def update_spec(before: Json, options: ServiceOptions) -> Json:
    """Return a copy of a spec with the options of an update applied."""
    spec = copy.deepcopy(before)
    container = _ensure_path(spec, CONTAINER)
    # Other clients put networks at the top level; those of the task template take precedence.
    if legacy_networks := spec.pop("Networks", None):
        spec["TaskTemplate"].setdefault("Networks", legacy_networks)
    if options.image is not None:
        container["Image"] = options.image
    if options.args is not None:
        container["Args"] = parse_option("--args", parse_command, options.args)
    for list_flag in MANY:
        _remove_items(spec, list_flag, options.generated.lists.get(list_flag.flag + "-rm", ()))
    if options.route_rm:
        route_flags.remove_routes(_ensure_path(spec, ("Labels",)), options.route_rm)
    _remove_superseded(spec, options)
    _apply(spec, options)
    if options.force:
        template = spec["TaskTemplate"]
        template["ForceUpdate"] = int(template.get("ForceUpdate") or 0) + options.force_step
    return spec


def _remove_superseded(spec: Json, options: ServiceOptions) -> None:
    """Remove old capabilities and log options that conflict with the new options."""
    container = _ensure_path(spec, CONTAINER)
    for flag, opposite in (("--cap-add", "CapabilityDrop"), ("--cap-drop", "CapabilityAdd")):
        names = {
            parse_option(flag, capability, text) for text in options.generated.lists.get(flag, ())
        }
        if names and container.get(opposite):
            old = container[opposite]
            container[opposite] = [n for n in old if parse_option(flag, capability, n) not in names]
    logging = spec["TaskTemplate"].get("LogDriver") or {}
    driver = options.generated.texts.get("--log-driver")
    if logging.get("Name") and driver not in (None, logging["Name"]):
        logging.pop("Options", None)  # another driver would refuse them


def removal_warnings(spec: Json, options: ServiceOptions) -> Iterator[str]:
    """Yield a warning for each ``-rm`` option whose value the service does not have."""
    for list_flag in MANY:
        for text in options.generated.lists.get(f"{list_flag.flag}-rm", ()):
            items = _ensure_path(copy.deepcopy(spec), list_flag.path)
            keys = items if list_flag.is_map else map(list_flag.rm_key or list_flag.key, items)
            if parse_option(f"{list_flag.flag}-rm", list_flag.rm, text) not in keys:
                noun = "target" if list_flag.flag in ("--publish", "--mount") else "entry"
                yield f"{list_flag.flag}-rm {text} has no effect: the service has no such {noun}"
    yield from route_flags.removal_warnings(spec.get("Labels") or {}, options.route_rm)


def changes_spec(options: ServiceOptions) -> bool:
    # These three only say how another change is made.
    changes = options._replace(with_registry_auth=False, no_resolve_image=False, all_routes=False)
    return changes != ServiceOptions()


def image_of(spec: Json) -> str:
    return str(((spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}).get("Image", ""))


def _apply_scalars(spec: Json, options: ServiceOptions) -> None:
    absent = [path for path in _SECTIONS if not _ensure_path(spec, path[:-1]).get(path[-1])]
    for scalar in SCALARS:
        text = options.generated.texts.get(scalar.flag)
        if text is not None:
            _ensure_path(spec, scalar.path[:-1])[scalar.path[-1]] = parse_option(
                scalar.flag, scalar.parse, text
            )
    for path in absent:
        if section := _ensure_path(spec, path[:-1]).get(path[-1]):
            section.update(_SECTIONS[path] | section)


def _apply(spec: Json, options: ServiceOptions) -> None:
    _apply_scalars(spec, options)
    for flag, path, _ in SWITCHES:
        switch = options.generated.switches.get(flag)
        if switch is not None:
            _ensure_path(spec, path[:-1])[path[-1]] = switch
    _apply_labels(spec, options)
    for name in options.env_file:
        _add_items(spec, MANY[0], _env_file(name))
    for list_flag in MANY:
        for suffix in ("", "-add"):
            _add_items(spec, list_flag, options.generated.lists.get(list_flag.flag + suffix, ()))
    _add_routes(spec, options)
    if options.no_healthcheck:
        _disable_healthcheck(spec, options)
    if options.replicas is not None:
        _set_replicas(spec, options.replicas)
    if options.max_concurrent is not None:
        _set_max_concurrent(spec, options.max_concurrent)


def _add_routes(spec: Json, options: ServiceOptions) -> None:
    for flag, texts in (("--route", options.route), ("--route-add", options.route_add)):
        if texts:
            route_flags.add_routes(_ensure_path(spec, ("Labels",)), flag, texts)
    if given := _route_options(options):
        apply = flag_reach.apply_to_all if options.all_routes else flag_reach.apply_to_first
        apply(_ensure_path(spec, ("Labels",)), given)


def _route_options(options: ServiceOptions) -> flag_reach.GivenOptions:
    values = {label: options.generated.by_flag.get(label.flag) for label in flag_reach.SHARED}
    return {
        label: _label_text(label, value) for label, value in values.items() if value is not None
    }


def route_warnings(spec: Json, options: ServiceOptions) -> Iterator[str]:
    """Yield a warning for each option ``--http-…`` that some routes of the new spec lack."""
    names_first = bool(options.generated.by_flag.get(http_routes.HOSTS.flag))
    labels = spec.get("Labels") or {}
    return flag_reach.unreached_routes(labels, _route_options(options), names_first=names_first)


def _label_text(label: Label[Any], value: OptionValue) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return label.join(value) if isinstance(value, tuple) else str(value)


def _apply_labels(spec: Json, options: ServiceOptions) -> None:
    for label in LABELS:
        if (value := options.generated.by_flag.get(label.flag)) is not None:
            is_on_containers = Place.CONTAINER in label.places
            (_set_container_label if is_on_containers else _set_service_label)(spec, label, value)


def _set_container_label(spec: Json, label: Label[Any], value: OptionValue) -> None:
    """Set or remove a label of the containers. Repeated options are joined with commas."""
    text = value
    if isinstance(value, tuple):
        text = ",".join(value)
    elif value is True:
        text = "true"
    for path in (("Labels",), (*CONTAINER, "Labels")):  # the label may be on either
        _ensure_path(spec, path).pop(label.name, None)
    if text:
        _ensure_path(spec, (*CONTAINER, "Labels"))[label.name] = text


def _set_service_label(spec: Json, label: Label[Any], value: OptionValue) -> None:
    if text := _label_text(label, value):
        parse_option(label.flag, label.parse, text)
        _ensure_path(spec, ("Labels",))[label.name] = text
    elif label is http_routes.HOSTS:
        route_flags.remove_route(_ensure_path(spec, ("Labels",)), 0)
    else:
        _ensure_path(spec, ("Labels",)).pop(label.name, None)


def _disable_healthcheck(spec: Json, options: ServiceOptions) -> None:
    given = options.generated.by_flag
    if any(value for flag, value in given.items() if flag.startswith("--health-")):
        raise BadValue("--no-healthcheck and --health-… cannot be used together")
    _ensure_path(spec, CONTAINER)["Healthcheck"] = {"Test": ["NONE"]}


def _set_replicas(spec: Json, text: str) -> None:
    number = parse_option("--replicas", quantities.parse_count, text)
    mode = spec.setdefault("Mode", {})
    if mode.get("ReplicatedJob") is not None:
        mode["ReplicatedJob"]["TotalCompletions"] = number
        return
    if mode.get("Replicated") is None and any(v is not None for v in mode.values()):
        raise BadValue(
            "this service is global: it has one task on each node, not a number of replicas",
            advice="choose its nodes with --constraint, or create it with --mode replicated",
        )
    spec["Mode"] = {"Replicated": {"Replicas": number}}


def _set_max_concurrent(spec: Json, text: str) -> None:
    job = spec["Mode"].get("ReplicatedJob")
    if job is None:
        raise BadValue(
            "--max-concurrent is only for replicated jobs",
            advice="create the service with --mode replicated-job",
        )
    job["MaxConcurrent"] = parse_option("--max-concurrent", quantities.parse_count, text)


def _ensure_path(spec: Json, path: Sequence[str]) -> Json:
    for key in path:
        if spec.get(key) is None:
            spec[key] = {}
        spec = spec[key]
    return spec


def _add_items(spec: Json, list_flag: RepeatedFlag, texts: Sequence[str]) -> None:
    """Add a repeatable option's values to a spec, replacing the items with the same key."""
    if not texts:
        return
    parsed = [parse_option(list_flag.flag, list_flag.parse, text) for text in texts]
    # A text may stand for several items: a range of ports.
    items = [item for entry in parsed for item in (entry if isinstance(entry, list) else [entry])]
    parent = _ensure_path(spec, list_flag.path[:-1])
    if list_flag.is_map:
        parent[list_flag.path[-1]] = (parent.get(list_flag.path[-1]) or {}) | dict(items)
        return
    merged = {list_flag.key(item): item for item in parent.get(list_flag.path[-1]) or ()}
    merged |= {list_flag.key(item): item for item in items}
    keys = sorted(merged, key=str) if list_flag.path[-1] in _SORTED else merged
    parent[list_flag.path[-1]] = [merged[key] for key in keys]


def _remove_items(spec: Json, list_flag: RepeatedFlag, texts: Sequence[str]) -> None:
    if not texts:
        return
    parent = _ensure_path(spec, list_flag.path[:-1])
    removed = {parse_option(f"{list_flag.flag}-rm", list_flag.rm, text) for text in texts}
    before: Json = parent.get(list_flag.path[-1]) or {}
    if list_flag.is_map:
        parent[list_flag.path[-1]] = {k: v for k, v in before.items() if k not in removed}
    else:
        key = list_flag.rm_key or list_flag.key
        parent[list_flag.path[-1]] = [item for item in before if key(item) not in removed]


def _env_file(name: str) -> list[str]:
    try:
        data = Path(name).read_bytes()
        text = data.decode(file_encoding(data))
    except (OSError, UnicodeDecodeError) as exc:
        reason = exc.strerror if isinstance(exc, OSError) else "it is not UTF-8 text"
        raise BadValue(f"cannot read {name}", why=str(reason)) from exc
    lines = (line.strip() for line in text.splitlines())
    entries = (line for line in lines if line and not line.startswith("#"))
    # A name alone that is not set here is left out, as by Docker.
    return [
        parse_option(name, parse_env, e) for e in entries if not e.isidentifier() or e in os.environ
    ]


def registry_headers(image: str, *, with_auth: bool) -> dict[str, str]:
    """Return the header with the user's login for the image's registry, if ``with_auth``."""
    if not with_auth:
        return {}
    return auth_header(image)
