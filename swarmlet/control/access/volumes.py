"""The verdict on a deployer's request to move, back up, restore or verify volumes."""

from swarmlet.control.access import references, verdict
from swarmlet.control.access.confinement import avoids_managers, is_manager
from swarmlet.control.access.denials import Denial, Denials, StackScope, shorten
from swarmlet.control.volumes.settings import services_of
from swarmlet.model.access import grants
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    NO_DATA,
    OperationKind,
    VolumeGroup,
    VolumeOperation,
)


def volume_denials(scope: StackScope, path: str, name: str) -> Denials:
    """A volume, those mounted with it and their services must be within the stack's grants.

    A request stops or pauses those services, replaces their data, or runs a command in them.
    """
    group = scope.view.volumes.get(name) or VolumeGroup(names=(name,))
    if not all(scope.owns(grants.VOLUME, member) for member in group.names):
        subject = f"volume {shorten(name)}"
        if scope.owns(grants.VOLUME, name):
            subject += " is mounted with a volume that"
        yield Denial(path, f"{subject} does not belong to stack {scope.stack}")
        return
    services = services_of(scope.view, group)
    users = {stack_of(service.spec) for service in services}
    if users.union(*(scope.owners.users(grants.VOLUME, n) for n in group.names)) - {scope.stack}:
        yield Denial(path, f"a service outside of stack {scope.stack} mounts volume {name}")
    else:
        yield from verdict.judge_removals(scope.view, services)


def request_denials(scope: StackScope, repository: str, secret: str) -> Denials:
    """The place and the secret that a request names; "" for those of the volume's services."""
    cluster = scope.view.cluster_backups
    # Only in this spelling: another one could send the cluster's keys by http, or to another host.
    is_clusters = cluster is not None and repository.rstrip("/") == cluster.volumes_repository
    if secret or not is_clusters:
        yield from _place_denials(scope, repository)
    if secret:
        yield from references.own_secret_denials(scope, "Secret", secret)


def _place_denials(scope: StackScope, repository: str) -> Denials:
    if repository:
        reason = "the nodes would read and write there as root"
        yield from references.backup_place_denials(scope, repository, "Repository", reason)


def operation_denials(scope: StackScope, operation: VolumeOperation) -> Denials:
    """Judge the final operation: a backup may have brought further volumes into it."""
    backup = operation.backup
    is_copy = backup is not None and not backup.repository  # its sources are volumes of the node
    # The cluster's repository needs no grant, and has the volumes of all stacks. Only their names
    # keep a deployer from the data of others.
    is_clusters = backup is not None and backup.secret_id == CLUSTER_KEY
    sources = backup.sources.values() if backup and (is_copy or is_clusters) else ()
    for name in (*operation.names, *(source for source in sources if source != NO_DATA)):
        yield from volume_denials(scope, "Volume", name)
    if backup is not None and not is_clusters:
        yield from _place_denials(scope, backup.repository)
    node = scope.view.node(operation.target)
    takes_data = operation.kind is not OperationKind.BACKUP  # a backup runs where the data is
    if node and is_manager(node) and takes_data and avoids_managers(scope.view, scope.stack):
        yield from scope.require(grants.MANAGERS, "true", "Node", f"{node.hostname} is a manager")
