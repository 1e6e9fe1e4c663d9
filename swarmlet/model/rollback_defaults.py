"""The default rollback settings. They depend on labels that a worker does not otherwise read."""

from swarmlet.model.defaults import update_policy
from swarmlet.model.external_proxies import is_behind_proxy
from swarmlet.model.specs import ServiceSpec, UpdateConfig


def rollback_config(spec: ServiceSpec) -> UpdateConfig | None:
    """A service's rollback settings. Behind a proxy, the default inherits start-first."""
    inherits = spec.rollback_config is None and update_policy(spec.update_config).start_first
    if inherits and is_behind_proxy(spec):
        return UpdateConfig(parallelism=1, order="start-first")
    return spec.rollback_config
