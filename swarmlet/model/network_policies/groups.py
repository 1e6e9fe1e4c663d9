"""What ``policy.host`` means on a sidecar (docs/sidecars.md)."""

from collections.abc import Mapping

from swarmlet.model.network_policies.labels import HOST, closes_host
from swarmlet.model.sidecars import main_name, main_name_in
from swarmlet.model.specs import ServiceSpec


def host_problem(sidecar: Mapping[str, str], main: Mapping[str, str]) -> str:
    """An error text if a sidecar sets ``policy.host=closed`` and its main service does not.

    Nodes tell tasks apart by their addresses, and a group has only those of its main task.
    """
    if not closes_host(sidecar) or closes_host(main):
        return ""
    return (
        "a sidecar shares the policy of its main service; "
        f"set {HOST.name}=closed on {main_name_in(sidecar)}"
    )


def had_closed_host(sidecar: ServiceSpec, old: ServiceSpec | None) -> bool:
    """Whether a sidecar's old spec already closed the host, under the same main service.

    Releases up to 0.4 accepted that label in any group.
    """
    return old is not None and closes_host(old.labels) and main_name(old) == main_name(sidecar)
