"""Says what a rollback will not bring back, although its user may expect that."""

from collections.abc import Iterator, Sequence

from swarmlet.control.https.route_notes import write_warnings
from swarmlet.control.releases.status import step_name
from swarmlet.control.stacks.rollback import Step
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.naming import IMAGE_ID, IMAGE_LABEL
from swarmlet.model.notices import texts_of
from swarmlet.model.objects import THE_CLUSTER, Service
from swarmlet.model.specs import ServiceSpec, decode_spec, program_of
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.model.volumes.mount_changes import changed_volume_warnings
from swarmlet.state.outcomes import is_known_to_fail, was_proven
from swarmlet.state.stacks.deployments import advised_command, stack_services
from swarmlet.state.stacks.standing import standing_of
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import policy_of


def warnings_of(view: StoreView, stack: str, target: int, steps: Sequence[Step]) -> Iterator[str]:
    """The warnings of a rollback to the version ``target`` by these steps."""
    for deployment in view.deployments.get(stack, ()):
        if deployment.number == target and deployment.state is DeploymentState.FAILED:
            yield f"version {target} had failed: {deployment.message}"
            yield from _undone_settings(view, stack, deployment)
    for step in steps:
        if (spec := step.spec) is None:
            continue
        if step.was_in_release:
            yield _about_unfinished_release(view, stack, target, step)
        else:
            yield from _about_failed_settings(view, stack, target, step)
        if step.action is Action.KEEP and "@" in spec.template.container.image:
            yield from _image_warnings(view, spec)
        elif step.restored:
            yield from _image_warnings(view, spec)
            if step.service is not None:
                yield from texts_of(changed_volume_warnings(step.service.spec, spec))
                yield from write_warnings(view, spec)
            elif _may_leave_data(view, spec):
                yield f"{step.name} has no volume policy: it may start on a node without its data"
    yield from _lasting_states(view, stack, steps)


def _undone_settings(view: StoreView, stack: str, target: Deployment) -> Iterator[str]:
    """Warn of services that were rolled back from the target's settings, and will not get them."""
    later = [each for each in view.deployments[stack] if each.number > target.number]
    for name, change in sorted(target.changes.items()):
        service = view.service_by_name(name)
        replaced = (
            decode_spec(each.changes[name].before) for each in later if name in each.changes
        )
        kept = next(replaced, service.spec if service else None)
        written = decode_spec(change.after)
        if kept and written and program_of(kept) != program_of(written):
            yield (
                f"{name} was rolled back from its settings of version {target.number} at that "
                "time, and does not get them; deploy them again if you want them"
            )


def _has_returned(view: StoreView, stack: str, target: int) -> bool:
    """Whether the stack's newest version is an automatic rollback to version ``target``.

    A failed atomic deployment prints its warnings after that rollback, so they speak of the past.
    """
    last = view.deployments[stack][-1]
    return last.author == THE_CLUSTER and last.returns_to == target


def _about_unfinished_release(view: StoreView, stack: str, target: int, step: Step) -> str:
    result = "all replicas get it" if step.promotes else "the rollback leaves it out"
    if step.promotes and _has_returned(view, stack, target):
        result = f"the automatic rollback has left it out, but with --to {target} {result}"
    return f"{step.name} had not finished its release in version {target}; {result}"


def _about_failed_settings(view: StoreView, stack: str, target: int, step: Step) -> Iterator[str]:
    failure = f"those that it had in version {target} had failed or not come up"
    if step.passes_over:
        yield f"{step.name} gets its settings from before version {step.passes_over}: {failure}"
    elif step.has_never_worked and step.restored and _has_returned(view, stack, target):
        yield f"the automatic rollback has given {step.name} earlier settings: {failure}"
    elif step.has_never_worked:
        yield f"{step.name} gets settings that had failed or not come up"
    elif step.restored and view.deployments.run_to_outlast(step.restored):
        yield f"{step.name} gets settings that had crashed or failed before they were proven"


def _lasting_states(view: StoreView, stack: str, steps: Sequence[Step]) -> Iterator[str]:
    """Name the services that a rollback leaves alone, although they fail or run two versions."""
    reached = {step.name for step in steps}
    for service in sorted(stack_services(view, stack), key=lambda each: each.spec.name):
        name = service.spec.name
        if name in reached:
            continue
        if is_known_to_fail(view, service):
            state = "has failed"
        elif service.release is not None:
            state = f"stays in {step_name(service)} of its release"
        else:
            continue
        advice = f"swarmlet service why {name}"
        own = view.deployments.of_service(service)
        if own and not was_proven(view, service):
            if earlier := standing_of(view, stack).proven_before(own.number):
                command = advised_command(view, stack, f"rollback --to {earlier}")
                advice = f"to undo its version {own.number} too: {command}"
        yield f"{name} {state}, and this rollback does not change it; {advice}"


def _may_leave_data(view: StoreView, spec: ServiceSpec) -> bool:
    has_policy = bool(policy_of(view, Service(id="", spec=spec)))
    return has_local_data(spec.task_template, spec.labels) and not has_policy


def _image_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    image = spec.task_template.container.image
    name = spec.labels.get(IMAGE_LABEL, image)
    if IMAGE_ID.fullmatch(image):
        return
    if "@" not in image:
        yield f"{image} was deployed without a digest, so tasks get what this name means now"
    elif (tagged := view.images.resolve(name)) and not image.endswith(tagged.digest):
        yield f"the tag {name} still names a later image, which the next deployment would use"
