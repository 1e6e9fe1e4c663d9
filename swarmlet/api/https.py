"""Checks the secrets and the settings that the certificates and passwords of routes need."""

from collections.abc import Sequence

import trio

from swarmlet.api.handler import ApiCall
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model import capabilities
from swarmlet.model.field_errors import FieldProblem
from swarmlet.model.https.acme_settings import DNS, EAB_SECRET, AcmeSettings, dns_variables
from swarmlet.model.https.options import PASSWORD, password_digests
from swarmlet.model.https.routes import (
    PREFIX,
    TLS,
    TLS_SECRET,
    declared_routes,
    has_routes,
    label_name,
    numbered_routes,
    public_wildcards,
)
from swarmlet.model.objects import Secret, Service
from swarmlet.model.specs import ClusterSpec, ServiceSpec, stack_of
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.security import ca
from swarmlet.security.dates import TOLERANCE
from swarmlet.security.https import pem_bundles
from swarmlet.state import formats
from swarmlet.state.https.routes import has_inactive_routes
from swarmlet.state.store import StoreView


async def check_route_secrets(call: ApiCall, spec: ServiceSpec, old: ServiceSpec | None) -> None:
    """Raise InvalidInput unless each route's secret has a valid certificate, or valid passwords.

    Names that had the same secret in ``old`` are not checked, so an expiry blocks no other change.
    """
    unchanged = {(r.tls, host) for r in (declared_routes(old) if old else ()) for host in r.names}
    for number, route in numbered_routes(spec).items():
        if name := PASSWORD.read(route.labels):
            place = f"Labels.{label_name(PASSWORD, number)}"
            try:
                password_digests(_secret_data(call, spec, name, place, "echo USER:PASSWORD"), "")
            except ValueError as error:
                raise InvalidInput(f"{place}: secret {name} cannot be used: {error}") from None
        hosts = [host for host in route.names if (route.tls, host) not in unchanged]
        if not hosts or not route.tls.startswith(TLS_SECRET):
            continue
        name, place = route.tls.removeprefix(TLS_SECRET), f"Labels.{label_name(TLS, number)}"
        data = _secret_data(call, spec, name, place, "cat privkey.pem fullchain.pem")
        try:
            bundle = await trio.to_thread.run_sync(pem_bundles.read_bundle, data)
            _require_valid(bundle, hosts, call.backend.now())
        except pem_bundles.BundleError as error:
            raise InvalidInput(f"{place}: secret {name} cannot be used: {error}") from None


def _secret_data(call: ApiCall, spec: ServiceSpec, name: str, place: str, source: str) -> bytes:
    if (secret := call.backend.view().secrets.by_name(name)) is None:
        # docker stack deploy adds the stack's name to a secret, but not to the label.
        own = call.backend.view().secrets.by_name(f"{stack_of(spec)}_{name}")
        hint = f"; write its full name, {TLS_SECRET}{own.spec.name}" if own else ""
        raise InvalidInput(
            f"{place}: there is no secret {name}{hint}",
            advice=f"{source} | swarmlet secret create {name} -",
        )
    # A secret that is only granted to the caller is visible without its data.
    return (call.unfiltered.view().secrets.get(secret.id) or secret).data


def _require_valid(bundle: pem_bundles.PemBundle, hosts: Sequence[str], now: Instant) -> None:
    bundle.require_serves(hosts)
    start, end = ca.validity(bundle.chain)
    if end <= now:
        raise pem_bundles.BundleError(f"its certificate expired at {format_time(end)}")
    if start > now + TOLERANCE:
        raise pem_bundles.BundleError(f"its certificate is not valid before {format_time(start)}")


def require_orderable(view: StoreView, spec: ServiceSpec, old: ServiceSpec | None) -> None:
    """Raise InvalidInput for a new public wildcard whose domain has no DNS challenge."""
    settings, kept = AcmeSettings.of(view.cluster_labels, ""), public_wildcards(old) if old else ()
    for name in public_wildcards(spec):
        if name not in kept and not settings.dns_of(name):
            raise InvalidInput(
                f"service {spec.name}: no certificate can be ordered for {name}; let an admin run "
                f"swarmlet update {DNS.flag} {name[2:]}=PROVIDER:SECRET, list the full names, or "
                "give the route the tls secret:NAME, internal or off"
            )


def require_usable_settings(view: StoreView, old: ClusterSpec, new: ClusterSpec) -> None:
    """Raise SwarmletError if new HTTPS settings name a missing or unusable secret."""
    for entry in sorted(set(DNS.get(new.labels, ())) - set(DNS.get(old.labels, ()))):
        try:
            dns_variables(entry.secret, view.secrets.by_name(entry.secret))
        except ValueError as error:
            raise InvalidInput(f"{DNS.flag}: {error}") from None
    name = EAB_SECRET.read(new.labels)
    if name and name != EAB_SECRET.read(old.labels) and not view.secrets.names.owner(name):
        raise InvalidInput(
            f"{EAB_SECRET.flag}: there is no secret '{name}'",
            advice=f"create it first, with KEY_ID:HMAC_KEY: swarmlet secret create {name} FILE",
        )


def require_unused_by_acme(view: StoreView, secret: Secret) -> None:
    """Refuse to remove a secret that the ACME settings name. Raises FailedPrecondition."""
    settings = AcmeSettings.of(view.cluster_labels, "")
    flags = {settings.eab_secret: EAB_SECRET.flag} | {dns.secret: DNS.flag for dns in settings.dns}
    if flag := flags.get(secret.spec.name):
        raise FailedPrecondition(
            f"secret '{secret.spec.name}' is the cluster's {flag}",
            advice=f"name another one, or none: swarmlet update {flag} ''",
        )


# --- routes and older versions --------------------------------------------------------------------


def require_supported(view: StoreView, spec: ServiceSpec, old: Service | None) -> None:
    """Raise FailedPrecondition for routes that an older manager would ignore."""
    if view.supports(capabilities.HTTP_ROUTES) or not has_routes(spec):
        return
    if old is None or not has_inactive_routes(view, old, spec):
        subject = f"service {spec.name} cannot have a route"
        raise formats.older_manager("cannot store it", subject=subject)


def without_old_problems(
    problems: list[FieldProblem], view: StoreView, old: Service, new: ServiceSpec
) -> list[FieldProblem]:
    """Let an update keep invalid route labels, if they were stored before routes existed."""
    if view.routes.of(old.id) or not has_inactive_routes(view, old, new):
        return problems
    return [problem for problem in problems if not problem.path.startswith(f"Labels.{PREFIX}")]
