"""What deploying a stack changes in one of its services: judged from two specs, without any I/O."""

from typing import Any, Final

from swarmlet.cli import pinning
from swarmlet.cli.service_edit import image_of
from swarmlet.model.defaults import ON_CHANGE, RERUN_LABEL
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.spec_diff import comparable, diff_specs

Json = Any

#: Where tasks run may change without replacing those that are at a right place already.
_PLACEMENT: Final = "TaskTemplate.Placement"


def runs_again(spec: Json) -> bool:
    """Whether the service is a job that any update runs again, even with the same spec."""
    mode, labels = spec.get("Mode") or {}, spec.get("Labels") or {}
    is_job = mode.get("ReplicatedJob") is not None or mode.get("GlobalJob") is not None
    return is_job and labels.get(RERUN_LABEL) != ON_CHANGE


def replaces_tasks(before: Json, after: Json) -> bool:
    """Whether tasks that run are replaced; those of a job are not, it is carried out anew."""
    paths = [difference.path for difference in diff_specs(before, after)]
    ports = any(path.startswith("EndpointSpec.Ports") for path in paths)
    return ports or any(
        path.startswith("TaskTemplate.") and not path.startswith(_PLACEMENT) for path in paths
    )


def preserve_unmanaged_fields(
    spec: Json, before: Json, answer: pinning.DigestResult | None = None
) -> Json:
    """The spec to send: with what others set and a file cannot say.

    Without a digest from a registry the image stays the pinned one while the file's word for it is
    the same, as Docker does it, and a forced restart in the past does not undo itself.
    """
    desired = comparable(spec)
    template, old = desired["TaskTemplate"], before.get("TaskTemplate") or {}
    if isinstance(answer, pinning.PinnedImage):
        pinning.pin_image(desired, answer)
    elif keeps_image(spec, before):
        platforms = (old.get("Placement") or {}).get("Platforms") or []
        pinning.pin_image(desired, pinning.PinnedImage(image_of(before), platforms))
    if old.get("ForceUpdate"):
        template["ForceUpdate"] = old["ForceUpdate"]
    return desired


def keeps_image(spec: Json, before: Json) -> bool:
    """Whether the file's word for the image is the old one, and nobody changed the image since."""
    word = spec["Labels"][IMAGE_LABEL]
    if (before.get("Labels") or {}).get(IMAGE_LABEL) != word:
        return False
    current = image_of(before)
    return current == word or (not pinning.is_pinned(word) and pinning.same_name(current, word))
