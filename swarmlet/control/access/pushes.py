"""Checks whether a deployer may push an image to the cluster's image store."""

from swarmlet.control.access import references, verdict
from swarmlet.control.access.denials import Denial, Denials, StackScope, shorten
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import IMAGE
from swarmlet.model.images.store import ImageReference
from swarmlet.model.specs import stack_of


def has_repository(scope: StackScope, name: str) -> bool:
    """Whether a repository is the stack's own, or granted and no other stack's."""
    return scope.owns(IMAGE, name) or not any(references.range_denials(scope, IMAGE, name, "", ""))


def repository_name(image: str) -> str:
    """The name by which grants and owners know an image: without its tag or digest."""
    return ImageReference.parse(image).name


def push_denials(scope: StackScope, repository: str) -> Denials:
    """A push must go to one of the stack's repositories, or to a granted one.

    It must not replace the image of a service that the deployer may not change: without a digest,
    that service's next task would run what was pushed.
    """
    name = repository.replace("__", ":")
    if not has_repository(scope, name):
        reason = f"{shorten(name)} is not one of the stack's repositories {scope.stack.lower()}_*"
        yield from references.range_denials(scope, IMAGE, name, "Image", reason)
        return
    for service in scope.view.services():
        image = service.spec.task_template.container.image
        if "@" in image or ImageReference.parse(image).repository != repository:
            continue
        if not stack_patterns.matches(scope.stack, stack_of(service.spec)):
            reason = f"a service outside of stack {scope.stack} runs {name} without a digest"
            yield from scope.require(IMAGE, name, "Image", reason)
        elif verdict.judge_stored(scope.view, service):
            reason = f"{service.spec.name} exceeds the grants, and runs {name} without a digest"
            yield Denial("Image", reason, "an admin can deploy that service with a digest")
