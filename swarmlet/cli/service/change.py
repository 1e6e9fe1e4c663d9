"""``service create``, ``update``, ``scale``, ``promote``, ``rollback``, ``rm``."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import TypedDict, Unpack

import click

from swarmlet.cli import secret
from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import services, values
from swarmlet.cli.common.generated_options import GeneratedValues
from swarmlet.cli.common.known_settings import require_support
from swarmlet.cli.common.limited_access import require_allowed
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.options import DETACH, HUSH, SERVICE, TIMEOUT, ObjectNameType
from swarmlet.cli.common.output import print_warnings
from swarmlet.cli.common.polling import retry_on_conflict
from swarmlet.cli.common.removal import remove_object
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import BadValue, UsageError, parse_option
from swarmlet.cli.headings import CommandWithHeadings
from swarmlet.cli.https.route import print_urls
from swarmlet.cli.service import edit, editor, flags, logins, registry, wait
from swarmlet.cli.service.edit import ServiceOptions
from swarmlet.client.objects import find_object, get_editable
from swarmlet.client.typed import ask, decode
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.docker.base import Created
from swarmlet.model.api.docker.networks import NETWORKS
from swarmlet.model.api.docker.services import SERVICES, ApiService, EditableService
from swarmlet.model.api.grants import Changes
from swarmlet.model.api.image_lookups import LookupQuery
from swarmlet.model.api.services import OVERRIDE
from swarmlet.model.https.routes import labels_by_route
from swarmlet.model.json_types import Json, JsonObject
from swarmlet.model.kept_containers import restart_step
from swarmlet.model.releases import PROMOTE, STEPS
from swarmlet.model.spec_diff import comparable, diff_specs
from swarmlet.model.specs import Labels, ServiceSpec


def _wait_and_report(
    app: App, ids: list[str], timeout: float | None, follow: str, *, scaling: bool = False
) -> None:
    statuses = wait.wait_for_convergence(app, ids, timeout=timeout, follow=follow, scaling=scaling)
    for service_id in () if scaling else ids:
        registry.wait_for_copies(app, timeout, service=service_id)
    wait.print_results(app, statuses)


def _print_routes(app: App, service_id: str, labels: Labels) -> None:
    if labels_by_route(labels):
        print_urls(app, service=service_id)


class _SharedOptions(TypedDict):
    generated: GeneratedValues
    all_routes: bool
    replicas: str | None
    max_concurrent: str | None
    env_file: tuple[str, ...]
    no_healthcheck: bool
    with_registry_auth: bool
    no_resolve_image: bool


class _CreateOptions(_SharedOptions):
    name: str
    mode: str
    route: tuple[str, ...]


@click.command(
    cls=CommandWithHeadings,
    headings=flags.HEADINGS,
    params=flags.create_params(),
    epilog=example(
        "swarmlet service create --name web --replicas 3 nginx:1.29",
        "swarmlet service create --name api --network backend -p 8080:80 nginx:1.29",
        "swarmlet service create --name agent --mode global --limit-memory 64M busybox sleep 1d",
    ),
    context_settings={"allow_interspersed_args": False},
)
@DETACH
@HUSH
@TIMEOUT
@pass_app
def create(
    app: App,
    /,
    image: str,
    args: tuple[str, ...],
    timeout: str,
    *,
    detach: bool,
    **given: Unpack[_CreateOptions],
) -> None:
    """Create a service from IMAGE, and wait until it runs."""
    limit = parse_timeout(timeout)
    options = ServiceOptions(**given)
    spec = edit.build_spec(image, args, options)
    require_support(app, spec, {})
    secret.resolve_references(app, spec)
    headers = edit.registry_headers(image, with_auth=options.with_registry_auth)
    _image_pinner(app, options._replace(image=image), is_new=True)(spec, None)
    # A command that waits should fail at once if no node can run the image.
    query = None if detach else {"requirePlatform": "1"}
    answer = app.client.post("/services/create", spec, query, headers)
    for warning in edit.route_warnings(spec, options):
        app.warn(warning)
    print_warnings(app, answer)
    service_id = decode(answer, Created).id
    app.out(service_id)
    if not detach:
        _wait_and_report(
            app, [service_id], limit, f"swarmlet service ps {spec.get('Name') or service_id}"
        )
        _print_routes(app, service_id, spec.get("Labels") or {})


class _UpdateOptions(_SharedOptions):
    image: str | None
    args: str | None
    force: bool
    route_add: tuple[str, ...]
    route_rm: tuple[str, ...]


@click.command(
    cls=CommandWithHeadings,
    headings=flags.HEADINGS,
    params=flags.update_params(),
    epilog=example(
        "swarmlet service update --image nginx:1.30 shop_web",
        "swarmlet service update --network-add backend --publish-add 8080:80 shop_web",
        "swarmlet service update --env-add DEBUG=1 --constraint-rm node.role==worker shop_web",
    ),
)
@DETACH
@HUSH
@TIMEOUT
@pass_app
def update(
    app: App,
    /,
    service: str,
    timeout: str,
    *,
    detach: bool,
    rollback: bool,
    **given: Unpack[_UpdateOptions],
) -> None:
    """Change SERVICE, and wait until the change is complete."""
    limit = parse_timeout(timeout)
    options = ServiceOptions(**given)
    if rollback:
        if edit.changes_spec(options):
            app.warn("other changes have no effect with --rollback; give them in a second update")
        _roll_back(app, service, with_auth=options.with_registry_auth)
    elif edit.changes_spec(options):
        edit_service(app, service, _with_network_ids(app, options))
    elif options.with_registry_auth:
        _renew_login(app, service)
        return
    else:
        raise UsageError("nothing to change", advice="give at least one option; --help lists them")
    app.out(service)
    _wait_for_service(app, service, detach=detach, timeout=limit)


@click.command("edit", epilog=example("swarmlet service edit shop_web"))
@click.argument("name", metavar="SERVICE", type=SERVICE)
@DETACH
@TIMEOUT
@pass_app
def edit_by_hand(app: App, name: str, timeout: str, *, detach: bool) -> None:
    """Change SERVICE in your editor ($EDITOR), and wait until the change is complete."""
    limit = parse_timeout(timeout)
    opened = services.fetch_service(app, name)

    def write(edited: Json) -> None:
        service = services.fetch_service(app, opened.details.id)
        spec = editor.merge(opened.spec_json, edited, service.spec_json)
        require_support(app, spec, service.details.spec.labels)
        secret.resolve_references(app, spec)
        if (image := edit.image_of(spec)) != edit.image_of(service.spec_json):
            pin = _image_pinner(app, ServiceOptions(image=image))
            pin(spec, service.details)
        print_warnings(app, services.write_service(app, service, spec, registryAuthFrom="spec"))

    if not editor.edit_spec(opened.spec_json, lambda spec: retry_on_conflict(partial(write, spec))):
        app.note("Nothing was changed.")
        return
    app.out(name)
    _wait_for_service(app, name, detach=detach, timeout=limit)


def _renew_login(app: App, name: str) -> None:
    """Send the user's registry login to a service, without triggering a service update."""
    service = services.get_service(app, name)
    image = service.spec.task_template.container.image
    if not (headers := logins.auth_header(image)):
        server = logins.registry_of(image)
        raise BadValue(f"you have no login for {server}", advice=f"docker login {server}")
    # By its tag, since the cluster's own copy answers for a digest.
    tag = image.partition("@")[0]
    answer = registry.resolve_digests(app, {tag: headers}).get(tag)
    if isinstance(answer, registry.UnresolvedImage):
        registry.require_accepted_login(answer)
    registry.send_login(app, service.id, headers)
    app.out(name)
    app.note(f"service {name}: login renewed")


def _with_network_ids(app: App, options: ServiceOptions) -> ServiceOptions:
    """Replace the network names in the options with IDs, which the stored spec uses."""

    def network_id(name: str) -> str:
        network = find_object(app.client, NETWORKS, name, {"scope": "swarm"})
        # Any other name is passed on: the daemon explains why a service cannot join that network.
        return network.id if network else name

    rename = partial(values.network_renamed, names=network_id)
    lists = dict(options.generated.lists)
    if added := lists.get("--network-add"):
        lists["--network-add"] = tuple(parse_option("--network-add", rename, t) for t in added)
    if removed := lists.get("--network-rm"):
        lists["--network-rm"] = tuple(network_id(name) for name in removed)
    return options._replace(generated=replace(options.generated, lists=lists))


def edit_service(app: App, name: str, options: ServiceOptions) -> None:
    """Read a service, apply options to its spec, write it back."""
    pin = _image_pinner(app, options)

    def update() -> None:
        service = services.fetch_service(app, name)
        spec = edit.update_spec(service.spec_json, options)
        require_support(app, spec, service.details.spec.labels)
        secret.resolve_references(app, spec)
        image = edit.image_of(spec)
        headers = edit.registry_headers(image, with_auth=options.with_registry_auth)
        pin(spec, service.details)
        query = {"unpinned": "1"} if options.no_resolve_image else {}
        answer = services.write_service(
            app, service, spec, headers, registryAuthFrom="spec", **query
        )
        for warning in edit.removal_warnings(service.spec_json, options):
            app.warn(warning)
        for warning in edit.route_warnings(spec, options):
            app.warn(warning)
        print_warnings(app, answer)

    retry_on_conflict(update)


def force_update(app: App, name: str) -> None:
    """Replace the tasks of a service by a rolling update that changes nothing else."""
    generated = GeneratedValues()
    spec = services.get_service(app, name).spec
    if STEPS.name in spec.labels:
        # The version is the same, so no canary need prove it, or wait for a promotion.
        generated.lists["--label-add"] = (f"{PROMOTE.name}=full",)
    edit_service(app, name, ServiceOptions(generated, force=True, force_step=restart_step(spec)))


def _image_pinner(
    app: App, options: ServiceOptions, *, is_new: bool = False
) -> Callable[[Json, ApiService | None], None]:
    """Resolve the digest of a new image once; return a function that writes it into a spec.

    That function also takes the existing service, or None. It raises FailedPrecondition.
    """
    image = options.image
    if image is None:
        return lambda _spec, _before: None
    headers = edit.registry_headers(image, with_auth=options.with_registry_auth)
    # An update resolves a pinned image too: its platforms must be checked before a task stops.
    is_skipped = options.no_resolve_image or (is_new and registry.is_pinned(image))

    @cache
    def resolve(service_id: str) -> registry.DigestResult | None:
        queries = {image: LookupQuery(service=service_id)}
        wanted = {} if is_skipped else {image: headers}
        return registry.resolve_digests(app, wanted, queries).get(image)

    def pin(spec: Json, service: ApiService | None) -> None:
        """Pin the image in ``spec``. A cached digest never replaces the service's own digest."""
        answer = resolve(service.id if service else "")
        cached = answer.cached if isinstance(answer, registry.UnresolvedImage) else None
        before = service.spec.task_template.container.image if service else ""
        has_digest = registry.is_pinned(before) and registry.same_name(before, image)
        if isinstance(answer, registry.UnresolvedImage):
            pinned = service if has_digest else None
            option = "leaving out --image" if has_digest else "--no-resolve-image"
            registry.require_accepted_login(answer, option="--no-resolve-image")
            registry.require_no_release(app, answer, pinned, option=option)
        keeps_digest = bool(cached) and has_digest
        if keeps_digest:
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = before
        else:
            registry.pin_image(spec, cached or answer)
        if answer is not None and image not in reported:
            reported.add(image)
            registry.report(app, image, answer, keeps_digest=keeps_digest)

    reported: set[str] = set()
    return pin


def _wait_for_service(app: App, name: str, *, detach: bool, timeout: float | None) -> None:
    if not detach:
        service = services.get_service(app, name)
        _wait_and_report(app, [service.id], timeout, f"swarmlet service ps {name}")
        _print_routes(app, service.id, service.spec.labels)


@click.command(epilog=example("swarmlet service scale shop_web=5 shop_worker=2"))
@click.argument(
    "scales", nargs=-1, required=True, metavar="SERVICE=REPLICAS...", type=ObjectNameType("scale")
)
@DETACH
@TIMEOUT
@pass_app
def scale(app: App, scales: tuple[str, ...], timeout: str, *, detach: bool) -> None:
    """Set the number of replicas of services, and wait until they run."""
    limit = parse_timeout(timeout)
    replicas: dict[str, str] = {}
    for argument in scales:
        name, equals, number = argument.rpartition("=")
        if not equals or not number.isdigit():
            raise UsageError(
                f"expected SERVICE=REPLICAS, not {argument!r}", advice="for example shop_web=3"
            )
        replicas[name] = number
    done: list[str] = []

    def scale_service(name: str) -> None:
        edit_service(app, name, ServiceOptions(replicas=replicas[name]))
        app.out(f"{name} scaled to {replicas[name]}")
        done.append(services.get_service(app, name).id)

    require_allowed(app, Changes(replicas={name: int(count) for name, count in replicas.items()}))
    for_each_name(app, list(replicas), scale_service)
    if not detach:
        _wait_and_report(app, done, limit, "swarmlet service ls", scaling=True)


@click.command(
    epilog=example("swarmlet service promote shop_web", "swarmlet service promote --full shop_web")
)
@click.argument("service", type=SERVICE)
@click.option("--full", is_flag=True, help="Skip all remaining steps.")
@HUSH
@DETACH
@TIMEOUT
@pass_app
def promote(app: App, service: str, timeout: str, *, full: bool, detach: bool) -> None:
    """Take the release of a service to its next step, and wait for the outcome."""
    limit = parse_timeout(timeout)
    stored = get_editable(app.client, SERVICES, service, {"health": "true"})
    details = stored.details
    if details.health.release is None:
        raise FailedPrecondition(
            f"service {service} has no release in progress",
            advice=f"swarmlet service why {service}",
        )
    labels = details.spec.labels | {PROMOTE.name: "full" if full else "next"}
    spec = stored.spec_json | {"Labels": labels}
    # Not repeated after a conflict: the other change may be a promotion, or another version.
    services.write_service(app, stored, spec)
    app.out(service)
    _wait_for_service(app, service, detach=detach, timeout=limit)


@click.command(
    epilog=example(
        "swarmlet service rollback shop_web", "swarmlet service rollback --to 214 shop_web"
    )
)
@click.argument("service", type=SERVICE)
@click.option(
    "--to", type=int, metavar="VERSION", help="Version to return to, from service history."
)
@HUSH
@DETACH
@TIMEOUT
@pass_app
def rollback(app: App, service: str, to: int | None, timeout: str, *, detach: bool) -> None:
    """Return to the previous version of a service, or to an earlier one."""
    limit = parse_timeout(timeout)
    _roll_back(app, service, to)
    app.out(service)
    _wait_for_service(app, service, detach=detach, timeout=limit)


def _roll_back(
    app: App, name: str, revision: int | None = None, *, with_auth: bool = False
) -> None:
    service = services.fetch_service(app, name)
    if revision is None and _was_only_restarted(service):
        app.warn(
            f"the last change of {name} was a restart, so it keeps its version; for an earlier "
            f"one: swarmlet service history {name}, then service rollback --to VERSION {name}"
        )
    target = "previous" if revision is None else str(revision)
    spec = (_previous_spec(service) or service.spec_json) if with_auth else service.spec_json
    headers = edit.registry_headers(edit.image_of(spec), with_auth=with_auth)
    print_warnings(app, services.write_service(app, service, spec, headers, rollback=target))


def _previous_spec(service: EditableService) -> JsonObject | None:
    return service.document.get("PreviousSpec")


def _was_only_restarted(service: EditableService) -> bool:
    changes = diff_specs(comparable(_previous_spec(service)), comparable(service.spec_json))
    return [change.path for change in changes] == ["TaskTemplate.ForceUpdate"]


@click.command(epilog=example("swarmlet service override shop_db"))
@click.argument("service", type=SERVICE)
@pass_app
def override(app: App, service: str) -> None:
    """Let waiting updates, drains and moves proceed despite a service's min-available.

    A drain that waits because no other node can start a task proceeds too. This may take the
    application down. The override does not apply to work that begins later.
    """
    names = ask(app.client, OVERRIDE, id=services.get_service(app, service).id).tasks
    app.out(f"{', '.join(dict.fromkeys(names))} may stop now.")


@click.command(epilog=example("swarmlet service rm shop_web"))
@click.argument("service", nargs=-1, required=True, type=SERVICE)
@pass_app
def rm(app: App, service: tuple[str, ...]) -> None:
    """Remove services and stop their tasks."""
    require_allowed(app, Changes(services=service))
    removed: list[ServiceSpec] = []

    def remove(name: str) -> None:
        if found := remove_object(app, app.client, "service", name):
            removed.append(decode(found, ApiService).spec)

    try:
        for_each_name(app, service, remove)
    finally:  # a wrong name must not hide what the other removals have opened
        warn_of_loosened_guards(app, removed, [])
