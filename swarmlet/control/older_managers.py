"""Refuses the settings that not all managers of the cluster would store, and act on."""

from collections.abc import Iterator

from swarmlet.model import capabilities, newer_settings
from swarmlet.model.access import viewer_socket
from swarmlet.model.newer_settings import NewerSetting
from swarmlet.model.publish_addresses import ADDRESS, names_single_ports
from swarmlet.model.secret_files import has_archives
from swarmlet.model.specs import ClusterSpec, ServiceSpec
from swarmlet.model.volumes.labels import NO_BACKUP, REPOSITORY, wants_no_backup
from swarmlet.state import formats
from swarmlet.state.store import StoreView


def check_service(view: StoreView, spec: ServiceSpec) -> None:
    """Raise FailedPrecondition for fields and labels that a manager would drop or ignore."""
    settings = (*_newer_values(spec), *newer_settings.of_service(spec))
    names = formats.dropped_fields(spec, view.format)
    names += [setting.name for setting in settings if not view.supports(setting)]
    if names:
        raise formats.older_manager("cannot store this", subject=", ".join(names))


def check_cluster(view: StoreView, old: ClusterSpec, new: ClusterSpec) -> None:
    """Raise FailedPrecondition for a new or changed label that a manager would ignore."""
    changed = {name: text for name, text in new.labels.items() if text != old.labels.get(name)}
    for setting in newer_settings.of_cluster(changed):
        if not view.supports(setting):
            raise formats.older_manager("would ignore it", subject=setting.name)


def _newer_values(spec: ServiceSpec) -> Iterator[NewerSetting]:
    """Yield the values in a spec that need a newer release than their field or label does.

    :mod:`~swarmlet.model.newer_settings` does not find them.
    """
    container = spec.task_template.container
    if ":" in spec.labels.get(ADDRESS.name, ""):
        yield NewerSetting(f"an IPv6 address in {ADDRESS.name}", capabilities.IPV6_ADDRESSES.since)
    if names_single_ports(spec.labels):
        name = f"the address of a single port in {ADDRESS.name}"
        yield NewerSetting(name, capabilities.ADDRESSES_OF_SINGLE_PORTS.since)
    if viewer_socket.is_requested(spec.template.container.labels):
        yield NewerSetting(viewer_socket.LABEL.name, viewer_socket.LABEL.since)
    if has_archives(container):
        yield NewerSetting("a secret or config that is unpacked", capabilities.UNPACKED_FILES.since)
    if wants_no_backup(spec.labels):
        yield NewerSetting(f"{REPOSITORY.name}={NO_BACKUP}", capabilities.BACKUP_OPT_OUT.since)
