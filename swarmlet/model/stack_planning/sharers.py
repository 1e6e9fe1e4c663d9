"""Records on each service that a deployment writes with whom its file lets it share volumes.

:mod:`swarmlet.model.volumes.writers` decides by these records.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.running import RunningStack
from swarmlet.model.stack_planning.updates import ServiceUpdate
from swarmlet.model.volumes import writers
from swarmlet.model.volumes.writers import SHARES, Writer


class SharedVolumes:
    """The services of a stack's file, beside those that the stack has now."""

    def __init__(self, in_file: Sequence[ServiceSpec], running: RunningStack) -> None:
        # The others cannot share anything, and a large stack would be compared pair by pair.
        self._file = {spec.name: spec for spec in in_file if _writes(spec)}
        self._present = running.specs
        self._idle = {
            name for name, each in running.services.items() if each.is_stopped or each.has_exited
        }

    def with_record(self, service: ServiceUpdate) -> ServiceUpdate:
        """A service with a new record, if it needs one. No unchanged one is written for that."""
        if service.keeps_settings or not _writes(service.spec):
            return service
        if service.existing and service.changed is None and not self._is_kept_apart(service.spec):
            return service
        labels = self.judged_spec(service).labels
        return service.with_spec(service.spec_json | {"Labels": labels})

    def judged_spec(self, service: ServiceUpdate) -> ServiceSpec:
        """A service's spec with the record that the file gives it, whether or not it is written."""
        spec = service.spec
        if service.keeps_settings or not _writes(spec):
            return spec
        record = self._recorded(spec.name).labels[SHARES.name]
        return replace(spec, labels=spec.labels | {SHARES.name: record})

    def _recorded(self, name: str) -> Writer:
        return writers.recorded(self._file[name], self._file.values(), self._present, self._idle)

    def _is_kept_apart(self, spec: ServiceSpec) -> bool:
        """Whether the records keep a service from a sharer of the file, and will go on doing so."""
        own = Writer.of(self._present[spec.name])
        for name, other in self._file.items():
            known = self._present.get(name)
            theirs = Writer.of(known) if known else self._recorded(name)
            is_sharer = bool(writers.common_volumes(own, writers.active(other)))
            if is_sharer and writers.forbidden_volume(own, theirs):
                return True
        return False


def _writes(spec: ServiceSpec) -> bool:
    return bool(writers.written_mounts(Writer.of(spec)))
