"""Tells which of the writes in a stack's history have brought something new."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar

from msgspec.structs import replace

from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.releases import PROMOTE, STEPS
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.stacks import Deployment, ServiceChange
from swarmlet.model.volumes.writers import SHARES

_T = TypeVar("_T")

#: A restart writes the first, and the first deployment after an upgrade the others.
_INCIDENTAL_LABELS: Final = frozenset({PROMOTE.name, DEPENDS_ON.name, SHARES.name})


def make_a_difference(versions: Iterable[Deployment]) -> bool:
    """Whether these versions together have done more than start services and run jobs."""
    changes: dict[str, list[ServiceChange]] = {}
    for version in versions:
        for name, change in version.changes.items():
            if not _is_for_one_off(version, name, change):
                changes.setdefault(name, []).append(change)
    return any(map(_leave_other_settings, changes.values()))


def _is_for_one_off(version: Deployment, name: str, change: ServiceChange) -> bool:
    """Whether a version has created a service that it does not run."""
    names_its_services = not (version.inferred or version.is_rollback)
    return names_its_services and not change.before and name not in version.services


def _leave_other_settings(changes: Sequence[ServiceChange]) -> bool:
    before = decode_spec(changes[0].before)
    after = decode_spec(changes[-1].after)
    if before is None or after is None:
        return before != after
    # Else a scaling between a version and its rollback would make the next rollback repeat that.
    before = with_adjustments(before, changes, after)
    return without_incidentals(before) != without_incidentals(after)


def with_adjustments(
    earlier: ServiceSpec, changes: Sequence[ServiceChange], present: ServiceSpec
) -> ServiceSpec:
    """A service's earlier spec, with the replicas, labels and update settings set by hand since.

    A setting goes back to its ``earlier`` value only if the deployments' ``changes`` changed it.
    """
    template = replace(earlier.task_template, force_update=present.task_template.force_update)
    writes = [(decode_spec(change.before), decode_spec(change.after)) for change in changes]
    last = writes[-1][1]
    if last is None:
        return replace(earlier, task_template=template)

    def merged(setting: Callable[[ServiceSpec], _T]) -> _T:
        was_written = any(not (old and new) or setting(old) != setting(new) for old, new in writes)
        return setting(earlier if was_written and setting(earlier) != setting(last) else present)

    def merged_label(key: str) -> str | None:
        return merged(lambda spec: spec.labels.get(key))

    labels = {key: merged_label(key) for key in (*earlier.labels, *present.labels)}
    return replace(
        earlier,
        task_template=template,
        mode=merged(lambda spec: spec.mode),
        update_config=merged(lambda spec: spec.update_config),
        rollback_config=merged(lambda spec: spec.rollback_config),
        labels={key: value for key, value in labels.items() if value is not None},
    )


def without_incidentals(spec: ServiceSpec) -> ServiceSpec:
    labels = {key: value for key, value in spec.labels.items() if key not in _INCIDENTAL_LABELS}
    return replace(spec, labels=labels, task_template=replace(spec.task_template, force_update=0))


def changed_programs(version: Deployment) -> set[str]:
    """The services that a version has changed, except jobs, whose effects cannot be undone."""
    specs = {name: decode_spec(change.after) for name, change in version.changes.items()}
    return {name for name, spec in specs.items() if spec is None or not spec.is_job}


def has_release_steps(version: Deployment) -> bool:
    specs = (decode_spec(change.after) for change in version.changes.values())
    return any(spec is not None and STEPS.name in spec.labels for spec in specs)


def changes_image(change: ServiceChange) -> bool:
    """Whether a write has created or removed its service, or given it another image."""
    specs = map(decode_spec, (change.before, change.after))
    before, after = (spec.task_template.container.image if spec else "" for spec in specs)
    return before != after


def is_release(change: ServiceChange) -> bool:
    """Whether a write outside a plan is more than a manual edit that has kept the image.

    A deployment by Docker's client differs from that in that it drops the label of ``depends_on``.
    """
    after = decode_spec(change.after)
    return after is None or DEPENDS_ON.name not in after.labels or changes_image(change)
