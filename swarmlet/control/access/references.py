"""The rules for what a spec names outside itself: volumes, networks, secrets, configs, images."""

import re
from typing import Final

from swarmlet.control.access.denials import Denial, Denials, StackScope, shorten
from swarmlet.control.access.ownership import VARIABLE, image_owners
from swarmlet.model.access import grants
from swarmlet.model.images.store import ImageReference
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Config, Network, Secret
from swarmlet.model.specs import ConfigReference, NetworkAttachment, SecretReference
from swarmlet.model.template_expansion import is_template
from swarmlet.model.volumes.labels import STABLE_TEMPLATE, is_local_volume
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state.lookup import network_by_name

#: The templates of a host name that begin with the name of the service.
_SERVICE_NAME: Final = re.compile(r"\{\{ *\.(Service|Task)\.Name *\}\}")


def name_denials(scope: StackScope, path: str, name: str) -> Denials:
    """The name of a new object must be one of the stack's."""
    if not name.startswith(f"{scope.stack}_"):
        reason = f'"{shorten(name)}" does not begin with {scope.stack}_'
        yield Denial(path, reason, "choose such a name")
    elif not scope.owns_name(name):
        yield Denial(path, f"{shorten(name)} also fits another stack", "choose another name")


def belongs(scope: StackScope, stored: Network | Secret | Config | None, name: str) -> bool:
    """Whether an object is the stack's own: by its label, or by its name if it does not exist."""
    if stored is None:
        return scope.owns_name(name)
    return stored.spec.labels.get(STACK_LABEL) == scope.stack


def _outside(scope: StackScope, kind: grants.GrantKind, name: str, path: str) -> Denials:
    reason = f"{kind.name} {shorten(name)} does not belong to stack {scope.stack}"
    return scope.require(kind, name, path, reason)


# --- volumes ------------------------------------------------------------------------------------


def volume_pattern(scope: StackScope, source: str) -> str:
    """A mount's volume name with the service's name filled in, and a mark for slots and IDs."""
    name = scope.spec.name
    return re.sub(STABLE_TEMPLATE, lambda m: name if m[1] == "Service.Name" else VARIABLE, source)


def other_templates(text: str) -> str:
    """The reason to refuse a mount's field whose templates could produce any text."""
    templates = "{{.Service.Name}}, {{.Service.ID}} and {{.Task.Slot}}"
    return f"{shorten(text)} has other templates than {templates}"


def volume_denials(scope: StackScope, path: str, source: str) -> Denials:
    """A named volume must be the stack's own for every task, or be granted."""
    name = volume_pattern(scope, source)
    if is_template(name):
        yield Denial(path, other_templates(source))
    elif not scope.owns_name(name):
        yield from _outside(scope, grants.VOLUME, name, path)


def volume_patterns(scope: StackScope) -> list[str]:
    """The patterns of the service's named local volumes."""
    mounts = scope.spec.task_template.container.mounts
    return [volume_pattern(scope, mount.source) for mount in mounts if is_local_volume(mount)]


def volume_groups(scope: StackScope) -> list[VolumeGroup]:
    """The cluster's volume groups that have a volume which the service may mount."""
    patterns = [pattern.partition(VARIABLE) for pattern in volume_patterns(scope)]
    names = {start for start, is_variable, _ in patterns if not is_variable}
    starts = tuple(start for start, is_variable, _ in patterns if is_variable)
    return [
        group
        for group in (scope.view.volumes.ordered() if patterns else ())
        if any(name in names or name.startswith(starts) for name in group.names)
    ]


# --- networks -----------------------------------------------------------------------------------


def is_own_network(scope: StackScope, target: str) -> bool:
    network = network_by_name(scope.view, target)
    return belongs(scope, network, target) and not (network and network.spec.ingress)


def network_denials(scope: StackScope, path: str, attachment: NetworkAttachment) -> Denials:
    """A network must be the stack's own, or granted. In a granted one, names need a grant too."""
    target = attachment.target
    if target == "none" or is_own_network(scope, target):
        return
    network = network_by_name(scope.view, target)
    name = network.spec.name if network else target
    if network and network.spec.ingress:
        yield Denial(f"{path}.Target", f"network {name} has the published tasks of all stacks")
        return
    yield from _outside(scope, grants.NETWORK, name, f"{path}.Target")
    names = {f"{path}.Aliases[{i}]": alias for i, alias in enumerate(attachment.aliases)}
    if hostname := scope.spec.task_template.container.hostname:
        names["TaskTemplate.ContainerSpec.Hostname"] = hostname
    for field, alias in names.items():
        pattern = _SERVICE_NAME.sub(lambda _: scope.spec.name, alias).partition("{{")
        if not scope.owns_name(pattern[0] + VARIABLE * bool(pattern[1])):
            reason = f"other stacks would resolve {shorten(alias)} in network {shorten(name)}"
            yield from scope.require(grants.ALIAS, alias, field, reason)


# --- secrets and configs ------------------------------------------------------------------------


def file_denials(
    scope: StackScope, path: str, reference: SecretReference | ConfigReference
) -> Denials:
    """A secret or config must be the stack's own, or granted. Its ID decides, not its name."""
    if isinstance(reference, SecretReference):
        kind, ident, name = grants.SECRET, reference.secret_id, reference.secret_name
    else:
        kind, ident, name = grants.CONFIG, reference.config_id, reference.config_name
    stored = scope.view.secrets.get(ident) or scope.view.configs.get(ident)
    if stored and (stored.spec.name, isinstance(stored, Secret)) != (name, kind is grants.SECRET):
        reason = f"the ID is not that of {kind.name} {shorten(name)}"
        yield Denial(path, reason, "send the ID that belongs to the name")
    elif not belongs(scope, stored, name):
        yield from _outside(scope, kind, name, path)


def own_secret_denials(scope: StackScope, path: str, name: str) -> Denials:
    """A secret that a label names must be the stack's own, by its name and by its label.

    Such a name is looked up at each use, so no other stack must be able to take it.
    """
    stored = scope.view.secrets.get(name) or scope.view.secrets.by_name(name)
    if not (scope.owns_name(name) and belongs(scope, stored, name)):
        reason = f"secret {shorten(name)} does not belong to stack {scope.stack}"
        yield Denial(path, reason, f"name one of its secrets that begins with {scope.stack}_")


# --- images -------------------------------------------------------------------------------------


def image_denials(scope: StackScope, path: str, image: str) -> Denials:
    """An image in the cluster's store must not be another stack's."""
    reference = ImageReference.parse(image)
    stored = scope.view.images.in_repository(reference.repository)
    is_pushed = any(not image.cached for image in stored)
    if is_pushed and image_owners(scope.stacks, reference) - {scope.stack}:
        yield from _outside(scope, grants.IMAGE, reference.name, path)
