"""``/secrets`` and ``/configs``: shared handlers, with different size limits and output.

Data arrives as base64 and is stored as bytes. These routes never return a secret's data, and no
error message quotes it.
"""

import base64
import binascii
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.access import policy
from swarmlet.api.core import filters, json_stream, messages, shapes
from swarmlet.api.core.bodies import convert
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, warning_headers
from swarmlet.api.https import require_unused_by_acme
from swarmlet.control.volumes import protection
from swarmlet.errors import InvalidInput, OutOfSequence
from swarmlet.model.api.docker.base import Created
from swarmlet.model.field_errors import FieldProblem
from swarmlet.model.json_types import Json
from swarmlet.model.objects import Config, Secret
from swarmlet.model.origins import stack_of_dotenv
from swarmlet.model.specs import ConfigSpec, ContainerSpec, SecretSpec
from swarmlet.model.stack_dialect import service_command
from swarmlet.model.validate.secrets import config_problems, secret_problems
from swarmlet.stack.env_lines import unreadable_lines
from swarmlet.state.commands import AnyCommand, DeleteConfig, DeleteSecret, PutConfig, PutSecret
from swarmlet.state.lookup import find_config, find_secret
from swarmlet.state.store import StoreView
from swarmlet.state.tables import NamedTable

_F = TypeVar("_F", Secret, Config)

#: The url-safe alphabet of base64 in terms of the usual one.
_URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")


# Matches a character outside both alphabets, or padding before the end.
_NOT_BASE64: Final = re.compile(rb"[^A-Za-z0-9+/_=\r\n-]|=(?=[^=\r\n])")


class _Data(msgspec.Struct, frozen=True, rename="pascal"):
    """The ``Data`` field of a request, which is not part of the spec."""

    data: str = ""


@dataclass(frozen=True, kw_only=True)
class FileObjectRoutes(Generic[_F]):
    """The routes for secrets, or for configs."""

    find: Callable[[StoreView, str], _F]
    table: Callable[[StoreView], NamedTable[_F]]
    decode: Callable[[Json, str], _F]
    problems: Callable[[_F], list[FieldProblem]]
    put: Callable[[_F, int], AnyCommand]
    delete: Callable[[str], AnyCommand]

    async def list_all(self, call: ApiCall) -> ApiResponse:
        criteria = filters.parse_filters(call.query.get("filters", ""), filters.OBJECT_FILTERS)
        objects = self.table(await fresh_view(call)).all()
        entries = (
            shapes.api_file(file) if file and filters.matches_file(file, criteria) else None
            for file in json_stream.sort_incrementally(objects)
        )
        return await streaming.respond_json(call, json_stream.json_array(entries))

    async def create(self, call: ApiCall) -> ApiResponse:
        call.backend.view()  # fail first if this node is no manager
        new = await call.step(self.decode, await call.parsed_body(), call.backend.new_id())
        _refuse(await call.step(self.problems, new))
        await policy.admit_object(call, new.spec)
        if isinstance(new, Config):
            await call.step(_require_readable_dotenv, new)
        await call.backend.propose(self.put(new, 0))
        return ApiResponse(Created(id=new.id), 201)

    async def inspect(self, call: ApiCall) -> ApiResponse:
        """Return one secret (without its data) or config."""
        stored = self.find(await fresh_view(call), call.params["id"])
        return ApiResponse(shapes.api_file(stored))

    async def update(self, call: ApiCall) -> ApiResponse:
        """Update the labels of a secret or config; its name and data cannot change."""
        call.backend.view()  # fail first if this node is no manager
        version = call.object_version()
        await call.raw_body()
        old = self.find(await fresh_view(call), call.params["id"])
        new = await call.step(self.decode, await call.parsed_body(), old.id)
        same_data = not new.data or secrets.compare_digest(new.data, old.data)
        if new.spec.name != old.spec.name or not same_data:
            raise InvalidInput(
                messages.ONLY_LABELS,
                advice="create one with another name, and update the services that use it",
            )
        if old.version != version:
            raise OutOfSequence(old.spec.name)
        changed = replace(old, spec=replace(old.spec, labels=new.spec.labels))
        _refuse(self.problems(changed))
        if new.spec.labels != old.spec.labels:
            await policy.admit_object(call, changed.spec)
            await call.backend.propose(self.put(changed, version))
        return ApiResponse()

    async def remove(self, call: ApiCall) -> ApiResponse:
        """Remove a secret or config, unless it is in use. Backups that need it cause a warning."""
        stored = self.find(view := await fresh_view(call), call.params["id"])
        warning = ""
        if isinstance(stored, Secret):
            warning = protection.secret_removal_warning(view, stored)
        require_unneeded(view, stored)
        await call.backend.propose(self.delete(stored.id))
        return ApiResponse(status=204, headers=warning_headers([warning]))


def require_unneeded(view: StoreView, stored: Secret | Config) -> None:
    """Refuse to remove a secret or config that ACME or a remaining task still needs."""
    if isinstance(stored, Secret):
        require_unused_by_acme(view, stored)
    _require_no_kept_task(view, stored)


def _require_no_kept_task(view: StoreView, stored: Secret | Config) -> None:
    """Refuse to remove a secret or config that tasks still mount, though their service does not.

    This happens when a deployment renames a secret without changing its data: the tasks are kept.
    """
    for service in view.services():
        container = service.spec.task_template.container
        if not (container.secrets or container.configs) or stored.id in _file_ids(container):
            continue
        if service.spec.is_job or service.has_open_update:
            continue
        tasks = view.active_tasks(service.id)
        if any(stored.id in _file_ids(task.spec.container) for task in tasks):
            raise InvalidInput(
                f"'{stored.spec.name}' is in use by tasks of the service {service.spec.name}",
                advice=f"replace them first: {service_command(service.spec, 'update --force')}",
            )


def _require_readable_dotenv(config: Config) -> None:
    """Refuse a broken ``.env``. It would fail each command of deployers, who cannot change it."""
    name = config.spec.name
    if stack_of_dotenv(name, config.spec.labels) and (reasons := unreadable_lines(config.data)):
        raise InvalidInput(
            f"config {name} cannot be read as a .env file: {reasons[0]}",
            advice="correct the file, and create the config again",
        )


def _file_ids(container: ContainerSpec) -> set[str]:
    return {s.secret_id for s in container.secrets} | {c.config_id for c in container.configs}


def _refuse(problems: list[FieldProblem]) -> None:
    if problems:
        raise InvalidInput(messages.INVALID_ARGUMENT + "; ".join(map(str, problems)))


def _data(raw: Json) -> bytes:
    """Decode a request's data from standard or URL-safe base64, with or without padding."""
    encoded = convert(raw, _Data).data.encode()
    text = encoded.translate(_URL_SAFE, b"\r\n").rstrip(b"=")
    try:
        return base64.b64decode(text + b"=" * (-len(text) % 4), validate=True)
    except binascii.Error as exc:
        bad_character = _NOT_BASE64.search(encoded)
        offset = bad_character.start() if bad_character else len(encoded)
        raise InvalidInput(
            f"Data: illegal base64 data at input byte {offset}: base64 is needed (standard or "
            "url-safe)"
        ) from exc


SECRETS: Final = FileObjectRoutes(
    find=find_secret,
    table=lambda view: view.secrets,
    decode=lambda raw, ident: Secret(id=ident, spec=convert(raw, SecretSpec), data=_data(raw)),
    problems=lambda secret: secret_problems(secret.spec, secret.data),
    put=lambda secret, expect: PutSecret(secret=secret, expect=expect),
    delete=lambda ident: DeleteSecret(id=ident),
)

CONFIGS: Final = FileObjectRoutes(
    find=find_config,
    table=lambda view: view.configs,
    decode=lambda raw, ident: Config(id=ident, spec=convert(raw, ConfigSpec), data=_data(raw)),
    problems=lambda config: config_problems(config.spec, config.data),
    put=lambda config, expect: PutConfig(config=config, expect=expect),
    delete=lambda ident: DeleteConfig(id=ident),
)
