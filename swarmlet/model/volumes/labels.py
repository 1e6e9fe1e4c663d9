"""The service labels for local volumes and their backups, and which mounts are local."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

from swarmlet.model.cron import CronSchedule, parse_cron
from swarmlet.model.labels import Label, LabelGroup, one_of
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.quantities import parse_bool, parse_count, parse_duration
from swarmlet.model.specs import Mount, ServiceSpec, TaskSpec
from swarmlet.model.volumes import databases, places
from swarmlet.model.volumes.retention import parse_retention
from swarmlet.runtime.clock import SECOND

DEFAULT_EVERY: Final = 600 * SECOND
DEFAULT_FAILOVER_AFTER: Final = 300 * SECOND
#: A needless failover of a database loses no commit, so clients need not wait for its node.
DATABASE_FAILOVER_AFTER: Final = 3 * SECOND
DEFAULT_MAX_PAUSE: Final = 60 * SECOND
MAX_COPIES: Final = 5

#: The value of ``backup.to`` with which a service opts out of the cluster's backups.
NO_BACKUP: Final = "none"

#: The default of ``max-age`` is three times ``every`` plus this time.
_AGE_SLACK: Final = 30 * SECOND

#: The names that engines accept, with room for the suffix of data that is set aside.
VOLUME_NAME: Final = r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,219}"

#: The templates that give a slot the same name on every node and for every task.
STABLE_TEMPLATE: Final = r"\{\{ *\.(Service\.ID|Service\.Name|Task\.Slot) *\}\}"

_NETWORK_FILE_SYSTEMS: Final = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs"})


def _parse_copies(text: str) -> int:
    count = parse_count(text)
    if not 1 <= count <= MAX_COPIES:
        raise ValueError(f"a number from 1 to {MAX_COPIES} is wanted; the volume itself counts")
    return count


def _parse_period(text: str) -> int:
    period = parse_duration(text)
    if not SECOND <= period <= 365 * 86_400 * SECOND:
        raise ValueError("a duration from 1s to 8760h is wanted")
    return period


def _parse_verify(text: str) -> CronSchedule | bool:
    with suppress(ValueError):
        return parse_bool(text)
    try:
        return parse_cron(text)
    except ValueError as exc:
        raise ValueError(
            f"true, false or a cron expression such as @weekly is wanted; {exc}"
        ) from exc


def _parse_destination(text: str) -> str:
    return "" if text == NO_BACKUP else places.parse_repository(text)


def is_archive(repository: str) -> bool:
    """Whether a backup location is a tar file rather than a restic repository."""
    return repository.startswith("/") and repository.endswith(".tar")


def is_tar_name(path: str) -> bool:
    """Whether a user's file is named as a tar archive, perhaps a compressed one."""
    return bool(re.search(r"\.(tar(\.(gz|xz|bz2|zst))?|tgz|txz|tbz2?)$", path, re.IGNORECASE))


POLICY: Final = Label(
    "swarmlet.volumes.policy",
    one_of("stay", "move", "none"),
    "--volume-policy",
    "POLICY",
    "stay keeps tasks with their local volumes; move also moves the volumes in a drain; none does "
    "neither.",
    since="0.2",
)
COPIES: Final = Label(
    "swarmlet.volumes.copies",
    _parse_copies,
    "--volume-copies",
    "N",
    "Number of nodes that keep the data of local volumes.",
    since="0.2",
)
DATABASE: Final = Label(
    "swarmlet.volumes.database",
    one_of("postgres"),
    "--volume-database",
    "KIND",
    "Send this database's log to its copies and backups, and never pause it: postgres.",
    since="0.6",
)
EVERY: Final = Label(
    "swarmlet.volumes.every",
    _parse_period,
    "--volume-copy-every",
    "DURATION",
    "How often the copies are refreshed (default 10m).",
    since="0.2",
)
FAILOVER_AFTER: Final = Label(
    "swarmlet.volumes.failover-after",
    _parse_period,
    "--volume-failover-after",
    "DURATION",
    "Start from a copy when the node has been down for this long (default 5m; database: 3s).",
    since="0.2",
)
MAX_AGE: Final = Label(
    "swarmlet.volumes.max-age",
    _parse_period,
    "--volume-max-age",
    "DURATION",
    "Start from a copy only if it is at most this far behind (default: three copy intervals plus "
    "30s).",
    since="0.3",
)
MAX_PAUSE: Final = Label(
    "swarmlet.volumes.max-pause",
    _parse_period,
    "--volume-max-pause",
    "DURATION",
    "Give up a copy or a backup that pauses tasks for longer (default 1m).",
    since="0.2",
)
REPOSITORY: Final = Label(
    "swarmlet.backup.to",
    _parse_destination,
    "--backup-to",
    "PLACE",
    "Back up local volumes to this folder or s3: address instead of with the cluster; none turns "
    "backups off.",
    since="0.2",
)
SCHEDULE: Final = Label(
    "swarmlet.backup.schedule",
    parse_cron,
    "--backup-schedule",
    "CRON",
    "Back up at these times.",
    since="0.2",
)
SECRET: Final = Label(
    "swarmlet.backup.secret",
    str,
    "--backup-secret",
    "SECRET",
    "The secret with RESTIC_PASSWORD and the keys of the store.",
    since="0.2",
)
COMMAND: Final = Label(
    "swarmlet.backup.command",
    str,
    "--backup-command",
    "COMMAND",
    "Run this shell command in a task before each backup.",
    since="0.2",
)
PAUSE: Final = Label(
    "swarmlet.backup.pause",
    parse_bool,
    "--backup-pause",
    help="Pause tasks at the end of a backup (default).",
    since="0.2",
)
KEEP: Final = Label(
    "swarmlet.backup.keep",
    parse_retention,
    "--backup-keep",
    "N",
    "Keep only the last N backups, or one for each day, week and month: 7d,4w,12m.",
    since="0.2",
)
VERIFY: Final = Label(
    "swarmlet.backup.verify",
    _parse_verify,
    "--backup-verify",
    "WHEN",
    "Test the latest backup by starting the service on it: after each backup (true), or on a cron "
    "schedule.",
    since="0.3",
)
VERIFY_COMMAND: Final = Label(
    "swarmlet.backup.verify-command",
    str,
    "--backup-verify-command",
    "COMMAND",
    "Run this shell command on a restored backup or a rehearsal's copy, after the health check.",
    since="0.3",
)

#: Labels that have no effect without another one.
_REQUIRES: Final = (
    (EVERY, COPIES),
    (FAILOVER_AFTER, COPIES),
    (MAX_AGE, COPIES),
)

#: Labels that have no effect without a place for backups: the service's own, or the cluster's.
NEED_PLACE: Final = (SCHEDULE, KEEP, VERIFY)

GIVE_PLACE: Final = "set that label, or let an admin run swarmlet backup enable PLACE"


def max_age(labels: Mapping[str, str]) -> int:
    """The maximum age of a volume copy for an automatic failover, in nanoseconds."""
    return MAX_AGE.get(labels, 3 * EVERY.get(labels, DEFAULT_EVERY) + _AGE_SLACK)


def failover_after(labels: Mapping[str, str]) -> int:
    """How long the leader waits for a lost primary before a copy takes over, in nanoseconds."""
    default = DATABASE_FAILOVER_AFTER if DATABASE.read(labels) else DEFAULT_FAILOVER_AFTER
    return FAILOVER_AFTER.get(labels, default)


def own_policy(labels: Mapping[str, str]) -> str:
    """The policy of a service that has volume settings. A drain must not stop a database."""
    return POLICY.get(labels, "move" if DATABASE.read(labels) else "stay")


def is_opted_out(labels: Mapping[str, str]) -> bool:
    """Whether a service's volume policy is ``none``: each node may have its own volume."""
    return labels.get(POLICY.name) == "none"


def wants_no_backup(labels: Mapping[str, str]) -> bool:
    """Whether a service has opted out of the cluster's backups."""
    return labels.get(REPOSITORY.name) == NO_BACKUP


def missing_place(spec: ServiceSpec, old: ServiceSpec | None = None) -> str:
    """A message if a newly set backup label needs a repository that the spec lacks; else "".

    Such a label has an effect only while the cluster's backups are on.
    """
    if REPOSITORY.name in spec.labels:
        return ""
    # What a service had while the cluster's backups were on must not block its other changes.
    kept = old.labels if old and REPOSITORY.name not in old.labels else {}
    for label in NEED_PLACE:
        if label.name in spec.labels and label.name not in kept:
            return f"label {label.name} needs {REPOSITORY.name}"
    return ""


def new_place(spec: ServiceSpec, old: ServiceSpec | None) -> str:
    """The backup repository in a spec's labels, if it differs from the old spec's; else ""."""
    place = REPOSITORY.get(spec.labels, "")
    return "" if old and place == REPOSITORY.get(old.labels, "") else place


def has_settings(spec: ServiceSpec) -> bool:
    """Whether a service has any volume label, so that the cluster's default does not apply."""
    return has_volume_label(spec.labels)


def has_volume_label(labels: Mapping[str, str]) -> bool:
    # To opt out of backups must not end the default policy, or a drain would stop the service.
    names = _NAMES - {REPOSITORY.name} if wants_no_backup(labels) else _NAMES
    return not labels.keys().isdisjoint(names)  # iterates over the smaller set


def has_implied_policy(spec: ServiceSpec) -> bool:
    """Whether a service's only volume label is the policy that ``--as-compose`` writes out."""
    return AS_COMPOSE_LABEL in spec.labels and spec.labels.keys() & _NAMES == {POLICY.name}


def is_managed(spec: ServiceSpec) -> bool:
    """Whether a service's own labels keep its tasks with their volumes. Any volume label does."""
    return has_settings(spec) and not is_opted_out(spec.labels) and not spec.is_global


def is_local_volume(mount: Mount) -> bool:
    """Whether a mount names a volume that is a plain folder of the engine."""
    driver = mount.volume_options.driver_config if mount.volume_options else None
    is_plain = driver is None or (driver.name in {"", "local"} and not driver.options)
    return mount.type == "volume" and bool(mount.source) and is_plain


def has_local_data(spec: TaskSpec, labels: Mapping[str, str]) -> bool:
    """Whether a task would leave data behind on its node. ``labels`` are its service's."""
    return not is_opted_out(labels) and any(map(holds_local_data, spec.container.mounts))


def holds_local_data(mount: Mount) -> bool:
    """Whether a mount's data is on the disk of its node."""
    if mount.type in {"", "bind"}:
        return not mount.read_only and not mount.source.endswith(".sock")
    driver = mount.volume_options.driver_config if mount.volume_options else None
    if driver is None:
        return mount.type == "volume"
    kind = driver.options.get("type")
    return driver.name in {"", "local"} and kind != "tmpfs" and kind not in _NETWORK_FILE_SYSTEMS


def _local_sources(spec: ServiceSpec) -> list[str]:
    return [m.source for m in spec.task_template.container.mounts if is_local_volume(m)]


def exclusive_sources(spec: ServiceSpec) -> list[str]:
    """The names of a service's writable local volumes that its replicas do not share."""
    return [
        mount.source
        for mount in spec.task_template.container.mounts
        if is_local_volume(mount)
        and not mount.read_only
        and (spec.replicas <= 1 or "Task.Slot" in mount.source)
    ]


def ignores_owners(spec: ServiceSpec) -> bool:
    """Whether a service's tasks do not follow the managed volumes of other services."""
    return spec.is_global or is_opted_out(spec.labels)


def contested_sources(owner: ServiceSpec, other: ServiceSpec) -> list[str]:
    """The managed volumes of ``owner`` that ``other`` can write to, and does not follow."""
    if not (is_managed(owner) and ignores_owners(other)):
        return []
    names = [
        "[0-9]+".join(map(re.escape, re.split(r"\{\{ *\.Task\.Slot *\}\}", source)))
        for source in _local_sources(owner)
    ]
    mounts = filter(is_local_volume, other.task_template.container.mounts)
    written = {mount.source for mount in mounts if not mount.read_only}
    return sorted(source for source in written if any(re.fullmatch(n, source) for n in names))


def name_in_slot(source: str, service_id: str, service_name: str, slot: int) -> str:
    """A mount's source with the stable templates filled in."""
    values = {"Service.ID": service_id, "Service.Name": service_name, "Task.Slot": str(slot)}
    return re.sub(STABLE_TEMPLATE, lambda match: values[match[1]], source)


def is_stable(source: str) -> bool:
    """Whether a volume has the same name for every task of a slot, on every node."""
    return bool(re.fullmatch(VOLUME_NAME, re.sub(STABLE_TEMPLATE, "x", source)))


def is_pinned(spec: ServiceSpec) -> bool:
    """Whether a constraint names the one node on which a service can run."""
    return bool(pinning_constraints(spec))


def pinning_constraints(spec: ServiceSpec) -> list[str]:
    rules = spec.task_template.effective_placement.constraints
    return [r for r in rules if r.replace(" ", "").startswith(("node.hostname==", "node.id=="))]


def unmanaged_warnings(spec: ServiceSpec) -> Iterator[str]:
    """Warn if a task may start on another node with an empty volume."""
    sources = list(filter(is_stable, _local_sources(spec)))
    if sources and not is_pinned(spec) and not spec.is_global and not has_settings(spec):
        yield empty_elsewhere(sources)


def empty_elsewhere(sources: list[str]) -> str:
    """The warning that a task on another node would find these local volumes empty."""
    names = ", ".join(dict.fromkeys(sources))
    return (
        f"a task that starts on another node finds local volume {names} empty; "
        f"set the service label {POLICY.name} to stay, or to none if that is fine"
    )


def _label_errors(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    labels = spec.labels
    given = [label.name for label in GROUP.labels if label.name in labels]
    if wants_no_backup(labels):
        for setting in NEED_PLACE:
            if setting.name in labels:
                yield setting.name, f"conflicts with {REPOSITORY.name}={NO_BACKUP}"
        given.remove(REPOSITORY.name)  # every kind of service may opt out
        if not given:
            return
    if is_opted_out(labels):
        # The other settings would have no effect, and their owner would rely on them.
        for name in given:
            if name != POLICY.name:
                yield name, f"conflicts with {POLICY.name}=none"
        return
    first = given[0]  # an error must name a label, and any of them makes the volumes managed
    if spec.is_global:
        yield first, "a global service has a volume on each node; use a replicated service"
    for source in _local_sources(spec):
        if not is_stable(source):
            # A name that depends on the node or the task would give the next task an empty volume.
            templates = "{{.Service.Name}}, {{.Service.ID}} and {{.Task.Slot}}"
            yield first, f"volume {source} needs a name with no other templates than {templates}"
    if DATABASE.name in labels and (spec.is_job or not exclusive_sources(spec)):
        yield DATABASE.name, "needs a service that keeps running, with a named volume for each task"
    for label, required in _REQUIRES:
        if label.name in labels and required.name not in labels:
            yield label.name, f"needs {required.name}"
    if max_age(labels) < EVERY.get(labels, DEFAULT_EVERY):
        # Whether a copy takes over would depend on the moment at which the node is lost.
        yield MAX_AGE.name, f"must not be less than {EVERY.name}, the time between two copies"
    repository = REPOSITORY.get(labels, "")
    if is_archive(repository):
        yield REPOSITORY.name, "a tar file holds one backup; name a folder or an s3: address"
    elif repository and not labels.get(SECRET.name):
        yield REPOSITORY.name, f"needs {SECRET.name}, a secret with a line RESTIC_PASSWORD=…"


def _label_warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if not is_managed(spec):
        return
    place = REPOSITORY.get(spec.labels, "")
    if place and (flaw := places.flaw_of(place)):
        yield REPOSITORY.name, f"no repository is created there: {flaw}"
    if DATABASE.name in spec.labels:
        has_copies = COPIES.get(spec.labels, 1) > 1
        for obstacle in databases.spec_obstacles(spec, has_copies=has_copies):
            yield DATABASE.name, f"cannot protect this database: {obstacle}"
    if not _local_sources(spec):
        yield _first_label(spec), "has no effect: the service has no named local volume"
    yield from order_warnings(spec)


def order_warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """The label and the text of the warning about start-first with managed volumes, if any."""
    starts_first = spec.update_config and spec.update_config.order == "start-first"
    if not (starts_first and is_managed(spec) and _local_sources(spec)):
        return
    label = _first_label(spec)
    if exclusive_sources(spec):
        yield label, "updates stop first: start-first would run two tasks on one volume"
    else:
        yield label, "start-first runs two tasks on one volume, which damages a database"


def _first_label(spec: ServiceSpec) -> str:
    return next(label.name for label in GROUP.labels if label.name in spec.labels)


GROUP: Final = LabelGroup(
    (
        *(POLICY, COPIES, DATABASE, EVERY, FAILOVER_AFTER, MAX_AGE, MAX_PAUSE),
        *(REPOSITORY, SCHEDULE, SECRET, COMMAND, PAUSE, KEEP, VERIFY, VERIFY_COMMAND),
    ),
    _label_errors,
    _label_warnings,
)
_NAMES: Final = frozenset(label.name for label in GROUP.labels)
