"""Checks a service's backup location and secret when it is deployed, before any backup."""

from swarmlet.errors import InvalidInput
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import backup_secrets, labels, places
from swarmlet.state.store import StoreView


def require_right_form(view: StoreView, spec: ServiceSpec, old: ServiceSpec | None) -> None:
    """Refuse a new backup location that restic cannot open. Other flaws only get warnings."""
    place = labels.new_place(spec, old)
    if not place:
        return
    is_bucket_for_server = places.lacks_server(place) and not _is_in_use(view, place)
    if is_bucket_for_server or not places.can_have_backups(place):
        raise InvalidInput(
            f"service {spec.name}: label {labels.REPOSITORY.name}: {places.flaw_of(place)}"
        )


def secret_warning(view: StoreView, spec: ServiceSpec) -> str:
    """Why a service's backups will fail with the content of its secret; "" if they will not."""
    place = labels.REPOSITORY.get(spec.labels, "")
    name = labels.SECRET.get(spec.labels, "")
    secret = view.secrets.by_name(name) or view.secrets.get(name)
    if not place or secret is None or not secret.data:  # the caller's view may hide the data
        return ""
    try:
        backup_secrets.parse_backup_secret(secret.data, place)
    except ValueError as exc:
        return f"backups fail until secret {secret.spec.name} is created anew: {exc}"
    doubt = backup_secrets.doubt_about(secret.data)
    # Whoever rewrites the password of an existing repository may lock themselves out.
    if doubt and not _has_backups(view, place):
        return f"secret {secret.spec.name} can open a repository, but not create one: {doubt}"
    return ""


def _is_in_use(view: StoreView, place: str) -> bool:
    named = (labels.REPOSITORY.get(service.spec.labels, "") for service in view.services())
    return place in named or _has_backups(view, place)


def _has_backups(view: StoreView, place: str) -> bool:
    return any(group.backup_record(place) for group in view.volumes.ordered())
