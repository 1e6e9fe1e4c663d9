"""The secrets and configs of a stack: created before its services, removed after them."""

import base64
import copy
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.stacks import idempotent
from swarmlet.client.api import RemoteError, encode_filters, quote_segment
from swarmlet.client.objects import get_object
from swarmlet.client.typed import decode
from swarmlet.errors import NotAllowed
from swarmlet.model.api.docker.base import ApiObject, Created
from swarmlet.model.api.docker.files import CONFIGS, ApiFile
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.https.routes import TLS_SECRET, route_secrets
from swarmlet.model.json_types import Json
from swarmlet.model.naming import PATH_MEMORY, STACK_LABEL, VERSION_LABEL
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.stack.references import CONFIG, SECRET, FileObjectKind


class DesiredFile(NamedTuple):
    """A secret or a config that a stack's services need.

    ``stack_key`` is its name in the stack, ``name`` its name in the cluster. ``body`` is the
    request that creates it, or None if it is external. ``fixed``: the name has no hash suffix.
    """

    kind: FileObjectKind
    stack_key: str
    name: str
    body: Json | None = None
    fixed: bool = True
    #: It carries a path of this machine, and the plan names that path in its place.
    is_packed: bool = False

    def reference(self, ident: str) -> Json:
        return {self.kind.ident: ident, self.kind.name: self.name}


class StoredFile(NamedTuple):
    """A secret or a config in the cluster."""

    kind: FileObjectKind
    id: str
    name: str
    #: Its name has the hash of its content, so each new content is another object.
    is_version: bool
    #: It records which paths are data, so it must last as long as the stack's volumes.
    is_memory: bool = False


def ensure_files(
    app: App, objects: Sequence[DesiredFile], before_creating: Callable[[], None], *, dry: bool
) -> dict[tuple[FileObjectKind, str], Json]:
    """Create missing secrets and configs, or for ``dry`` list them; return a reference to each."""
    return {
        (desired.kind, desired.stack_key): desired.reference(
            _ensure_file(app, desired, before_creating, dry=dry)
        )
        for desired in objects
        if desired.body is not None
    }


def _find_file(app: App, desired: DesiredFile) -> ApiObject | None:
    answer = app.client.get(desired.kind.path, encode_filters(name=[desired.name]))
    candidates = decode(answer, list[ApiObject])  # the filter also matches longer names
    return next((file for file in candidates if file.spec.name == desired.name), None)


def _ensure_file(
    app: App, desired: DesiredFile, before_creating: Callable[[], None], *, dry: bool
) -> str:
    """Create a secret or config unless it exists, and return its ID."""
    path = desired.kind.path
    find = partial(_find_file, app, desired)
    existing = find()
    if existing is None:
        before_creating()
        if dry:
            if not desired.is_packed:
                app.out(f"{desired.kind.noun} {desired.name}  would be created")
            return ""
        outcome = idempotent.create_or_get(app.client, f"{path}/create", desired.body, find)
        if isinstance(outcome, idempotent.Creation):
            if not desired.is_packed:
                app.note(f"{desired.kind.noun} {desired.name}  created")
            return decode(outcome.answer, Created).id
        existing = outcome
    if desired.fixed and not dry:
        version = {"version": str(existing.version.index)}
        try:
            app.client.post(f"{path}/{quote_segment(existing.id)}/update", desired.body, version)
        except RemoteError as error:
            raise InvalidSpec(
                f"the {desired.kind.noun} {desired.name} cannot be changed as the file says: "
                f"{error.message}",
                advice="remove its name: from the file; each new content then gets a new version",
            ) from error
    return existing.id


def with_file_references(
    specs: Sequence[Json], ids: Mapping[tuple[FileObjectKind, str], Json]
) -> list[Json]:
    """Return copies of specs with the cluster's names and IDs of their secrets and configs."""
    resolved = copy.deepcopy(list(specs))
    for spec in resolved:
        for kind in (SECRET, CONFIG):
            for reference in spec["TaskTemplate"]["ContainerSpec"].get(kind.field) or ():
                reference.update(ids[kind, reference[kind.name]])
        for label, name in route_secrets(spec["Labels"]).items():
            spec["Labels"][label] = TLS_SECRET + ids[SECRET, name][SECRET.name]
    return resolved


def memory_name(stack: str) -> str:
    return f"{stack}_{PATH_MEMORY}"


def read_memory(app: App, stack: str) -> bytes | None:
    """Read the latest config that records a stack's mounted paths; None if there is none."""
    versions = _memory_versions(app, stack)
    if not versions:
        return None
    return record_in(get_object(app.client, CONFIGS, versions[-1].id))


def record_in(config: ApiFile) -> bytes:
    """Decode the data of a config that holds one of our records.

    A record is never empty, so missing data means that the caller is a viewer, and raises
    NotAllowed.
    """
    if not config.spec.data:
        raise NotAllowed(
            f"this command needs the config {config.spec.name}, which a viewer may not read",
            advice="run it as an admin, or as a deployer of the stack",
        )
    return base64.b64decode(config.spec.data)


def drop_older_memory(app: App, stack: str, desired: Sequence[DesiredFile]) -> None:
    """Remove the other versions of a record that was just written.

    If they stayed, a decision that is taken back would find its version, and not be the latest.
    """
    for file in desired:
        if file.stack_key == memory_name(stack):
            for other in _memory_versions(app, stack):
                if other.spec.name != file.name:
                    path = f"{CONFIG.path}/{quote_segment(other.id)}"
                    idempotent.remove_if_present(app.client, path)


def _memory_versions(app: App, stack: str) -> list[ApiObject]:
    labels = [f"{STACK_LABEL}={stack}", f"{VERSION_LABEL}={memory_name(stack)}"]
    answer = app.client.get(CONFIG.path, encode_filters(label=labels))
    return sorted(decode(answer or (), list[ApiObject]), key=lambda file: file.version.index)


def list_stack_files(app: App, stack: str) -> list[StoredFile]:
    label = encode_filters(label=[f"{STACK_LABEL}={stack}"])
    return [
        StoredFile(
            kind,
            file.id,
            file.spec.name,
            is_version=VERSION_LABEL in file.spec.labels,
            is_memory=file.spec.labels.get(VERSION_LABEL) == memory_name(stack),
        )
        for kind in (SECRET, CONFIG)
        for file in decode(app.client.get(kind.path, label) or (), list[ApiObject])
    ]


def remove_files(app: App, files: Sequence[StoredFile]) -> None:
    """Remove secrets and configs, skipping those that are already gone."""
    for file in files:
        if idempotent.remove_if_present(app.client, f"{file.kind.path}/{quote_segment(file.id)}"):
            app.note(f"Removing {file.kind.noun} {file.name}")


def warn_of_backup_secrets(
    app: App, files: Sequence[StoredFile], services: Sequence[ApiObject | ApiService]
) -> None:
    """Warn of each secret among ``files`` that has the password of these services' backups."""
    passwords = {service.spec.labels.get(volume_labels.SECRET.name) for service in services}
    for file in files:
        if file.kind == SECRET and passwords & {file.id, file.name}:
            app.warn(
                f"the secret {file.name} is removed with the stack; "
                "its backups cannot be restored without a copy of that password"
            )
