"""Registry logins of a service: one for its spec, and those of the versions it can return to."""

import base64

import msgspec
from msgspec.structs import replace

from swarmlet.model.images.store import ImageReference
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec


class _Account(msgspec.Struct, frozen=True):
    serveraddress: str = ""
    username: str = ""


def with_login(service: Service, auth: str) -> Service:
    """The service with a new registry login (``X-Registry-Auth``), for its earlier specs too.

    Otherwise a rollback, or an old task during an update, would pull with an expired login. A spec
    with another repository and another account keeps its own login.
    """
    account = _parse_account(auth)

    def renewed(spec: ServiceSpec | None, old: str) -> str:
        if spec is None or not account.serveraddress:
            return old
        is_same_repository = _image_of(spec).name == _image_of(service.spec).name
        return auth if is_same_repository or _parse_account(old) == account else old

    status = service.update_status
    if status and status.fallback:
        fallback = status.fallback
        fallback = replace(fallback, registry_auth=renewed(fallback.spec, fallback.registry_auth))
        status = replace(status, fallback=fallback)
    previous = renewed(service.previous_spec, service.previous_registry_auth)
    return replace(
        service, registry_auth=auth, previous_registry_auth=previous, update_status=status
    )


def login_for(service: Service, spec: ServiceSpec, old: str) -> str:
    """The registry login for an earlier spec: the service's if it fits that image, or ``old``."""
    is_same_repository = _image_of(spec).name == _image_of(service.spec).name
    is_same_account = bool(old) and _parse_account(old) == _parse_account(service.registry_auth)
    is_renewal = is_same_repository or (is_same_account and is_same_registry(spec, service.spec))
    return service.registry_auth if is_renewal else old


def keeps_login(old: ServiceSpec, new: ServiceSpec, *, by_deployer: bool) -> bool:
    """Whether a login outlasts an update. A deployer must not send it to another registry."""
    return not by_deployer or is_same_registry(old, new)


def is_same_registry(spec: ServiceSpec, other: ServiceSpec) -> bool:
    return _image_of(spec).registry == _image_of(other).registry


def _image_of(spec: ServiceSpec) -> ImageReference:
    return ImageReference.parse(spec.template.container.image)


def _parse_account(auth: str) -> _Account:
    try:
        return msgspec.json.decode(base64.urlsafe_b64decode(f"{auth}=="), type=_Account)
    except (ValueError, RecursionError):
        return _Account()
