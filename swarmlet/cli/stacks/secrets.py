"""The secrets and configs of a stack: created before its services, removed after them."""

import copy
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.api_objects import ApiService
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.stacks import idempotent
from swarmlet.client.api import RemoteError, encode_filters, quote_segment
from swarmlet.model.https.routes import TLS_SECRET, route_secrets
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL, VERSION_LABEL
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

    def reference(self, ident: Json) -> Json:
        return {self.kind.ident: str(ident), self.kind.name: self.name}


def ensure_files(
    app: App, objects: Sequence[DesiredFile], *, dry: bool = False
) -> dict[tuple[FileObjectKind, str], Json]:
    """Create missing secrets and configs, or for ``dry`` list them; return a reference to each."""
    return {
        (desired.kind, desired.stack_key): desired.reference(_ensure_file(app, desired, dry=dry))
        for desired in objects
        if desired.body is not None
    }


def _ensure_file(app: App, desired: DesiredFile, *, dry: bool) -> Json:
    """Create a secret or config unless it exists, and return its ID."""
    path = desired.kind.path
    lookup = partial(app.client.get, path, encode_filters(name=[desired.name]))
    existing = idempotent.find_named(lookup(), desired.name)
    if existing is None and dry:
        app.out(f"{desired.kind.noun} {desired.name}  would be created")
        return ""
    if existing is None:
        created, existing = idempotent.create_or_get(
            app.client, f"{path}/create", desired.body, lookup
        )
        if created is not None:
            app.note(f"{desired.kind.noun} {desired.name}  created")
            return created["ID"]
    if desired.fixed and not dry:
        version = {"version": str(existing["Version"]["Index"])}
        try:
            app.client.post(f"{path}/{quote_segment(existing['ID'])}/update", desired.body, version)
        except RemoteError as error:
            raise InvalidSpec(
                f"the {desired.kind.noun} {desired.name} cannot be changed as the file says: "
                f"{error.message}",
                advice="remove its name: from the file; each new content then gets a new version",
            ) from error
    return existing["ID"]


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


def list_stack_files(app: App, stack: str) -> list[tuple[FileObjectKind, Json]]:
    label = encode_filters(label=[f"{STACK_LABEL}={stack}"])
    return [(k, obj) for k in (SECRET, CONFIG) for obj in app.client.get(k.path, label) or ()]


def remove_files(app: App, files: Sequence[tuple[FileObjectKind, Json]]) -> None:
    """Remove secrets and configs, skipping those that are already gone."""
    for kind, obj in files:
        if idempotent.remove_if_present(app.client, f"{kind.path}/{quote_segment(obj['ID'])}"):
            app.note(f"Removing {kind.noun} {obj['Spec']['Name']}")


def warn_of_backup_secrets(
    app: App, files: Sequence[tuple[FileObjectKind, Json]], services: Sequence[Json]
) -> None:
    """Warn of each secret among ``files`` that has the password of these services' backups."""
    keys = {(s["Spec"].get("Labels") or {}).get(volume_labels.SECRET.name) for s in services}
    for kind, obj in files:
        if kind == SECRET and keys & {obj["ID"], obj["Spec"]["Name"]}:
            app.warn(
                f"the secret {obj['Spec']['Name']} is removed with the stack; "
                "its backups cannot be restored without a copy of that password"
            )


def prune_files(app: App, stack: str, services: Sequence[ApiService]) -> None:
    """Remove the versions of secrets and configs that no service, rollback or backup needs."""
    specs = [spec for service in services for spec in (service.spec, service.previous_spec)]
    containers = [spec.task_template.container for spec in specs]
    files = list_stack_files(app, stack)
    earlier = app.client.find(f"/swarmlet/stacks/{quote_segment(stack)}/files") if files else None
    used_ids = {secret.secret_id for container in containers for secret in container.secrets}
    used_ids |= {config.config_id for container in containers for config in container.configs}
    used_ids.update(earlier or ())
    of_routes = {name for spec in specs for name in route_secrets(spec.labels).values()}
    for kind, obj in files:
        if kind == SECRET and obj["Spec"]["Name"] in of_routes:
            continue
        if VERSION_LABEL in obj["Spec"]["Labels"] and obj["ID"] not in used_ids:
            with suppress(RemoteError):  # a service outside the stack uses it
                remove_files(app, [(kind, obj)])
