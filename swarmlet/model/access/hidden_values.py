"""Replaces the values that viewers must not see by placeholders."""

from collections.abc import Iterable, Mapping
from hashlib import blake2b

from msgspec.structs import replace

from swarmlet.model.objects import Revision, Service
from swarmlet.model.specs import Driver, Mount, ServiceSpec, TaskSpec
from swarmlet.model.stacks import Deployment, edit_encoded


class ValueHider:
    """Hides the values of variables, and of the options of log and volume drivers.

    A placeholder has a keyed hash of the service's name, the variable's name and its value. So
    specs that differ still differ, as histories and the status of updates require.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key

    def _placeholder(self, owner: str, name: str, value: str) -> str:
        text = f"{owner}\0{name}\0{value}".encode(errors="replace")
        return f"<hidden:{blake2b(text, key=self._key, digest_size=4).hexdigest()}>"

    def variables(self, owner: str, env: Iterable[str]) -> tuple[str, ...]:
        """``NAME=value`` entries of a service or container, with placeholders as values."""
        entries = (entry.partition("=") for entry in env)
        return tuple(
            f"{name}={self._placeholder(owner, name, value)}" if equals else name
            for name, equals, value in entries
        )

    def options(self, owner: str, options: Mapping[str, str]) -> dict[str, str]:
        """The options of a driver, which often hold passwords, with placeholders as values."""
        return {name: self._placeholder(owner, name, value) for name, value in options.items()}

    def _driver(self, owner: str, driver: Driver | None) -> Driver | None:
        return driver and replace(driver, options=self.options(owner, driver.options))

    def _mount(self, owner: str, mount: Mount) -> Mount:
        if (options := mount.volume_options) is None:
            return mount
        driver = self._driver(owner, options.driver_config)
        return replace(mount, volume_options=replace(options, driver_config=driver))

    def task_spec(self, owner: str, spec: TaskSpec) -> TaskSpec:
        """The task template of the service ``owner`` without values."""
        container = spec.container_spec and replace(
            spec.container,
            env=self.variables(owner, spec.container.env),
            mounts=tuple(self._mount(owner, mount) for mount in spec.container.mounts),
        )
        log_driver = self._driver(owner, spec.log_driver)
        return replace(spec, container_spec=container, log_driver=log_driver)

    def service_spec(self, spec: ServiceSpec) -> ServiceSpec:
        return replace(spec, task_template=self.task_spec(spec.name, spec.task_template))

    def service(self, service: Service) -> Service:
        """A service without values in any of its specs, and without registry logins."""
        status = service.update_status
        if status and (fallback := status.fallback):
            fallback = replace(fallback, spec=self.service_spec(fallback.spec), registry_auth="")
            status = replace(status, fallback=fallback)
        return replace(
            service,
            spec=self.service_spec(service.spec),
            previous_spec=service.previous_spec and self.service_spec(service.previous_spec),
            update_status=status,
            registry_auth="",
            previous_registry_auth="",
        )

    def revision(self, revision: Revision) -> Revision:
        before = revision.before and edit_encoded(self.service_spec, revision.before)
        return replace(revision, before=before)

    def deployment(self, deployment: Deployment) -> Deployment:
        """An entry of a stack's history without values and registry logins."""
        changes = {
            name: replace(change.edited(self.service_spec), registry_auth="", stable_auth="")
            for name, change in deployment.changes.items()
        }
        return replace(deployment, changes=changes)
