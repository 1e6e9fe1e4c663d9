"""The rules for what a spec names outside itself: volumes, networks, secrets, configs, images."""

import re
from typing import Final

from swarmlet.control.access.denials import Denial, Denials, StackScope, grant_remedy, shorten
from swarmlet.model.access import grants
from swarmlet.model.images.store import ImageReference
from swarmlet.model.objects import Secret
from swarmlet.model.specs import ConfigReference, NetworkAttachment, SecretReference
from swarmlet.model.template_expansion import is_template
from swarmlet.model.volumes.labels import is_local_volume
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state.claims import VARIABLE, matching, volume_pattern
from swarmlet.state.lookup import network_by_name

#: The templates of a host name that begin with the name of the service.
_SERVICE_NAME: Final = re.compile(r"\{\{ *\.(Service|Task)\.Name *\}\}")


def name_denials(kind: grants.GrantKind, scope: StackScope, path: str, name: str) -> Denials:
    """A new object's name must have the stack's prefix, and must not belong to another owner."""
    if not name.startswith(f"{scope.stack}_"):
        reason = f'"{shorten(name)}" does not begin with {scope.stack}_'
        yield Denial(path, reason, "choose such a name")
    elif not (scope.owns(kind, name) or scope.grants.allows(kind, name)):
        reason = f"{shorten(name)} also fits another stack, or is in use outside of {scope.stack}"
        yield Denial(path, reason, "choose another name")


def _foreign_name_denials(
    scope: StackScope, kind: grants.GrantKind, name: str, path: str
) -> Denials:
    reason = f"{kind.name} {shorten(name)} does not belong to stack {scope.stack}"
    return scope.require(kind, name, path, reason)


# --- volumes ------------------------------------------------------------------------------------


def other_templates(text: str) -> str:
    """The reason to refuse a mount's field whose templates could produce any text."""
    templates = "{{.Service.Name}}, {{.Service.ID}} and {{.Task.Slot}}"
    return f"{shorten(text)} has other templates than {templates}"


def volume_denials(scope: StackScope, path: str, source: str) -> Denials:
    """A named volume must be the stack's own for every task, or be granted."""
    name = volume_pattern(scope.spec, source)
    if is_template(name):
        yield Denial(path, other_templates(source))
    elif not scope.owns(grants.VOLUME, name):
        yield from _foreign_name_denials(scope, grants.VOLUME, name, path)


def volume_patterns(scope: StackScope) -> list[str]:
    """The patterns of the service's named local volumes."""
    mounts = scope.spec.task_template.container.mounts
    return [volume_pattern(scope.spec, mount.source) for mount in mounts if is_local_volume(mount)]


def volume_groups(scope: StackScope) -> list[VolumeGroup]:
    """The cluster's volume groups that have a volume which the service may mount."""
    patterns = volume_patterns(scope)
    groups = scope.view.volumes.ordered() if patterns else ()
    return [g for g in groups if any(matching(grants.VOLUME, g.names, p) for p in patterns)]


# --- networks -----------------------------------------------------------------------------------


def network_denials(scope: StackScope, path: str, attachment: NetworkAttachment) -> Denials:
    """A network must be the stack's own, or granted. Aliases in a granted one need a grant too."""
    network = network_by_name(scope.view, attachment.target)
    name = network.spec.name if network else attachment.target
    if network and network.spec.ingress:
        yield Denial(f"{path}.Target", f"network {name} has the published tasks of all stacks")
        return
    if name == "none" or scope.owns(grants.NETWORK, name):
        return
    yield from _foreign_name_denials(scope, grants.NETWORK, name, f"{path}.Target")
    short_name = scope.spec.name.removeprefix(f"{scope.stack}_")  # this alias has no effect
    names = {f"{path}.Aliases[{i}]": a for i, a in enumerate(attachment.aliases) if a != short_name}
    if hostname := scope.spec.task_template.container.hostname:
        names["TaskTemplate.ContainerSpec.Hostname"] = hostname
    for field, alias in names.items():
        start, template, _ = _SERVICE_NAME.sub(lambda _: scope.spec.name, alias).partition("{{")
        pattern = start.lower()
        if template:  # the rest of the name is known only when a task starts
            pattern += VARIABLE
        if not scope.owns(grants.ALIAS, pattern):
            reason = f"other stacks would resolve {shorten(alias)} in network {shorten(name)}"
            yield from scope.require(grants.ALIAS, alias, field, reason)


# --- secrets and configs ------------------------------------------------------------------------


def file_denials(
    scope: StackScope, path: str, reference: SecretReference | ConfigReference
) -> Denials:
    """A secret or config must be the stack's own, or granted. Its ID decides, not its name."""
    if isinstance(reference, SecretReference):
        kind = grants.SECRET
        ident = reference.secret_id
        name = reference.secret_name
    else:
        kind = grants.CONFIG
        ident = reference.config_id
        name = reference.config_name
    stored = scope.view.secrets.get(ident) or scope.view.configs.get(ident)
    if stored and (stored.spec.name, isinstance(stored, Secret)) != (name, kind is grants.SECRET):
        reason = f"the ID is not that of {kind.name} {shorten(name)}"
        yield Denial(path, reason, "send the ID that belongs to the name")
    elif not scope.owns(kind, name):
        yield from _foreign_name_denials(scope, kind, name, path)


def own_secret_denials(scope: StackScope, path: str, name: str) -> Denials:
    """A secret that a label names must be the stack's own, by its name and by its label.

    Such a name is looked up at each use, so no other stack must be able to take it.
    """
    if any(name_denials(grants.SECRET, scope, path, name)) or not scope.owns(grants.SECRET, name):
        reason = f"secret {shorten(name)} does not belong to stack {scope.stack}"
        yield Denial(path, reason, f"name one of its secrets that begins with {scope.stack}_")


# --- images -------------------------------------------------------------------------------------


def image_denials(scope: StackScope, path: str, image: str) -> Denials:
    """An image must not be named after another stack, or be one that another stack may push."""
    reference = ImageReference.parse(image)
    owners = scope.owners
    name = reference.name
    stored = scope.view.images.in_repository(reference.repository)
    is_pushed = any(not image.cached for image in stored)
    is_private = owners.namesakes(grants.IMAGE, name) or (
        is_pushed and owners.grantees(grants.IMAGE, name)
    )
    if is_private and not scope.owns(grants.IMAGE, name):
        yield from _foreign_name_denials(scope, grants.IMAGE, name, path)


# --- grants that cover many names ---------------------------------------------------------------


def backup_place_denials(scope: StackScope, place: str, path: str, reason: str) -> Denials:
    """Yield a denial unless a backup location is granted to the stack.

    No grant covers the repositories of the cluster's own backups.
    """
    cluster = scope.view.cluster_backups
    if cluster and cluster.contains(place):
        remedy = "name no place, and the cluster's backups apply"
        yield Denial(path, f"{shorten(place)} has the backups of the whole cluster", remedy)
    else:
        yield from range_denials(scope, grants.BACKUP, place, path, reason)


def range_denials(
    scope: StackScope, kind: grants.GrantKind, name: str, path: str, reason: str
) -> Denials:
    """A host name, backup location or repository must be granted, and be no other stack's."""
    if not scope.grants.allows(kind, name):
        yield from scope.require(kind, name, path, reason)
    elif scope.owners.is_contested(scope.stack, kind, kind.canonical(name)):
        reason = f"another stack has {shorten(name)}, despite the wider grant"
        yield Denial(path, reason, grant_remedy(scope.stack, kind, name))
