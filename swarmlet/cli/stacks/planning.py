"""Works out what a deployment changes in a stack, and uploads what its services will need."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.known_settings import require_known_after
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.older_managers import has_older_manager
from swarmlet.cli.errors import NoSuchObject
from swarmlet.cli.https.stack_checks import RouteMoves, plan_routes
from swarmlet.cli.stacks import (
    access,
    changes,
    compose_projects,
    config,
    returns,
    secrets,
)
from swarmlet.cli.stacks import networks as stack_networks
from swarmlet.cli.stacks.build import build_images
from swarmlet.cli.stacks.checks import require_workable
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.effects import Wording
from swarmlet.cli.stacks.endings import describe_endings
from swarmlet.cli.stacks.history import read_history
from swarmlet.cli.stacks.image_volumes import with_image_volumes
from swarmlet.cli.stacks.images import resolve_images
from swarmlet.cli.stacks.left_volumes import left_behind
from swarmlet.cli.stacks.lost_values import Running
from swarmlet.cli.stacks.origins import OriginCheck
from swarmlet.cli.stacks.ports import port_holders, with_port_dependencies
from swarmlet.cli.stacks.privileges import drop_forbidden_privileges
from swarmlet.cli.stacks.reruns import ended_writers, with_reruns
from swarmlet.cli.stacks.steps import StackChange
from swarmlet.cli.stacks.treatments import (
    Treatment,
    has_files_of_rollback,
    treated_services,
    unsent_route_secrets,
    with_new_files,
)
from swarmlet.cli.stacks.turn import read_turns
from swarmlet.cli.stacks.volume_transfers import StackWriters
from swarmlet.client.api import quote_segment
from swarmlet.client.objects import find_object
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.base import ApiObject
from swarmlet.model.api.docker.networks import NETWORKS
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.plan_routes import TURNS
from swarmlet.model.dependencies import DEPENDS_ON, Dependency, label_text
from swarmlet.model.json_types import Json
from swarmlet.model.publish_addresses import ADDRESS
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_plans import Goal
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.references import FileObjectKind
from swarmlet.stack.resources import StackNetwork


class _Transfers(NamedTuple):
    """The routes, ports and volumes that a deployment moves from one service to another."""

    routes: RouteMoves
    #: By service: those that hold a port which it is to get.
    ports: Mapping[str, list[str]]
    #: The services that must give up a port or a volume before another one can have it.
    in_the_way: set[str]
    #: By service: its dependencies, among them those that give a volume up to it.
    after: Mapping[str, Sequence[Dependency]]


class Planner:
    """Plans a deployment, again whenever the stack changes, but checks and builds only once.

    The files are not read again: their owner may be on another branch after a long wait.
    """

    def __init__(
        self,
        app: App,
        loaded: LoadedStack,
        name: str,
        existing: Mapping[str, EditableService],
        options: DeployOptions,
    ) -> None:
        self._app = app
        self._loaded = loaded
        self._name = name
        self._existing = existing
        self._options = options
        self._origins = options.turns.origins if options.turns else {}
        self._history = cache(partial(read_history, app, name))
        #: A plan may be worked out several times, and says each thing once.
        self._said: set[str] = set()
        self._confined = access.check_stack(app, loaded, name, prune=options.prune)
        require_workable(app, loaded, name, existing, options)
        self._require_values()
        self.images = resolve_images(app, loaded, name, existing, options)
        self.built = build_images(app, loaded, name, dry=options.dry)
        if self.built and not options.dry:
            self.read_again()  # a build takes minutes

    def read_again(self) -> None:
        """Read the stack's services, which somebody may have changed. Raises SwarmletError."""
        before = self._desired(self._loaded.stack.services)
        self._existing = editable_services(self._app, self._name)
        for name, service in before.items():
            # A service that was removed meanwhile must not come back with a newer image unasked.
            if name not in self._existing and service.existing and service.has_same_image:
                own = changes.pinned_image(service.existing.spec_json)
                self.images.answers.setdefault(name, own)
        turns = read_turns(self._app, self._name)
        self._origins = turns.origins if turns else {}
        self._history.cache_clear()
        require_workable(self._app, self._loaded, self._name, self._existing, self._options)
        self._require_values()

    def work_out(self, *, stores_needs: bool, jobs_run: Collection[str] = ()) -> StackChange:
        """Work out what the deployment changes in the stack as it is now.

        ``stores_needs`` says that the managers know ``depends_on``. Raises SwarmletError.
        """
        options = self._options
        existing = {name: s for name, s in self._existing.items() if name not in options.spared}
        current = {name: service.details.spec for name, service in existing.items()}
        loaded = self._with_image_volumes()
        stack = loaded.stack
        # Before the upload, so that a refused deployment leaves no networks or files behind.
        writers = self._writers(loaded)
        transfers = self._plan_transfers(loaded, current, writers)
        files = config.desired_files(stack.files, loaded.data)
        files, old_secrets = returns.check_secrets(
            loaded, files, self._existing, options.treatments, self._history
        )

        # ``asked`` is what the files say. ``desired`` is what this command makes of it: a restart,
        # for example, keeps the present settings.
        asked = self._desired(self._upload(loaded, files, stores_needs=stores_needs))
        treated = writers.with_records(self._app, treated_services(asked, options.treatments))
        desired = with_reruns(self._app, treated, stack.after, jobs_run)
        desired = self._with_wording(desired, loaded, old_secrets)
        replaced = {
            name: spec for name, spec in current.items() if options.prune or name in desired
        }
        self._require_cluster_support(desired)
        self._warn_of_changes(replaced, desired)
        self._name_left_volumes(loaded, replaced.keys() - desired.keys())

        in_the_way = transfers.in_the_way
        obsolete = sorted(existing.keys() - desired.keys())
        change = StackChange(
            asked=asked,
            desired=transfers.routes.ordered(desired),
            after=with_port_dependencies(transfers.after, transfers.ports),
            in_the_way={name: existing[name] for name in obsolete if name in in_the_way},
            obsolete={name: existing[name] for name in obsolete if name not in in_the_way},
            atomic=stack.atomic if options.atomic is None else options.atomic,
            seen={name: s.details.version.index for name, s in self._existing.items()},
        )
        if check := self._origin_check():
            change = check.with_origins(change)
            self._note(check.lines(obsolete if options.prune else ()))
        self._note(changes.lines_of_volumes(self._app, desired))
        self._note(self._lines_of_reloaded_files(desired))
        self._note(returns.lines_of_images(desired, self._history))
        self._warn(unsent_route_secrets(asked, options.treatments))
        self._warn(old_secrets.values())
        endings = describe_endings(replaced, {name: s.spec for name, s in desired.items()})
        self._warn(f"with this deployment, {text}" for text in endings)
        return change

    def _note(self, lines: Iterable[str]) -> None:
        for line in self._unsaid(lines):
            self._app.note(one_line(line))

    def _warn(self, lines: Iterable[str]) -> None:
        for line in self._unsaid(lines):
            self._app.warn(line)

    def _unsaid(self, lines: Iterable[str]) -> Iterator[str]:
        for line in lines:
            if line not in self._said:
                self._said.add(line)
                yield line

    def _with_image_volumes(self) -> LoadedStack:
        services = self._desired(self._loaded.stack.services)
        return with_image_volumes(self._app, self._loaded, self._name, services, self._options)

    def _plan_transfers(
        self, loaded: LoadedStack, current: Mapping[str, ServiceSpec], writers: StackWriters
    ) -> _Transfers:
        """Find the routes, ports and volumes that move between the stack's services.

        Raises SwarmletError if a service needs one that it cannot get.
        """
        app = self._app
        prune = self._options.prune
        in_file = {spec.name: spec for spec in loaded.specs()}
        compose_projects.require_harmless(app, in_file, current, imported=self._options.imported)
        afterwards = dict(in_file)
        for name, treatment in self._options.treatments.items():
            # Else a restart would be refused for a port or a route that it does not apply.
            if treatment.keeps_settings and name in in_file and name in current:
                afterwards[name] = current[name]
        routes = plan_routes(app, self._name, afterwards, current, prune=prune)
        ports = routes.with_holders(port_holders(app, afterwards, current, prune=prune))
        former = writers.former_writers(pruned=current.keys() - in_file.keys() if prune else ())
        after = writers.order(_among(loaded.stack.after, in_file), ports)
        return _Transfers(routes, ports, former.union(*ports.values()), after)

    def _writers(self, loaded: LoadedStack) -> StackWriters:
        treatments = self._options.treatments
        existing = self._existing
        in_hand = {spec.name: spec for spec in loaded.specs()}
        kept = {name for name, each in treatments.items() if each.keeps_settings}
        updated = {name for name in in_hand if name not in kept or name not in existing}
        not_started = {name for name, each in treatments.items() if each is Treatment.IDLE}
        started_as_is = in_hand.keys() - updated - not_started
        stopped = {name for name, service in existing.items() if service.details.stopped}
        return StackWriters(
            {spec.name: spec for spec in loaded.left_out} | in_hand,
            {name: service.details.spec for name, service in existing.items()},
            updated=updated,
            idle=(stopped - started_as_is) | ended_writers(self._app, existing, in_hand),
        )

    def _origin_check(self) -> OriginCheck | None:
        # The files of an import are on another machine.
        if self._loaded.checkout is None or self._options.imported:
            return None
        running = {
            name: Running(service.details.spec, self._origins.get(name))
            for name, service in self._existing.items()
        }
        return OriginCheck(self._loaded, running, self._options, self._history)

    def _require_values(self) -> None:
        """Raise NotConfirmed if a required variable would lose its value."""
        check = self._origin_check()
        if check and (refusal := check.refusal(self._name)):
            raise refusal

    def _with_wording(
        self,
        desired: Mapping[str, changes.DesiredService],
        loaded: LoadedStack,
        told_files: Collection[str],
    ) -> dict[str, changes.DesiredService]:
        check = self._origin_check()
        files = {file.name: returns.describe_source(file, loaded) for file in loaded.stack.files}
        worded = {}
        for name, service in desired.items():
            told_variables = check.told_variables(name) if check else ()
            worded[name] = service._replace(wording=Wording(files, told_variables, told_files))
        return worded

    def _desired(self, specs: Sequence[Json]) -> dict[str, changes.DesiredService]:
        answers, logins = self.images
        return changes.desired_services(specs, self._existing, self.built, answers, logins)

    def _upload(
        self, loaded: LoadedStack, files: Sequence[secrets.DesiredFile], *, stores_needs: bool
    ) -> list[Json]:
        """Create the networks and files that are missing, and return the specs to store."""
        specs = _prepare_specs(self._app, loaded, files, self._name, dry=self._options.dry)
        for spec in specs if stores_needs else ():
            if needs := loaded.stack.after.get(spec["Name"]):
                spec["Labels"][DEPENDS_ON.name] = label_text(self._name, needs)
        specs = drop_forbidden_privileges(self._app, specs)
        return access.with_confined_fields(specs, self._confined)

    def _lines_of_reloaded_files(
        self, desired: Mapping[str, changes.DesiredService]
    ) -> Iterator[str]:
        for name in with_new_files(desired, self._options.treatments):
            # A rollback leaves the undone release in the folder.
            if has_files_of_rollback(name, self._history()):
                yield (
                    f"service {name}  gets this folder's files in place of those that a rollback "
                    "has brought back"
                )

    def _name_left_volumes(self, loaded: LoadedStack, removed: Collection[str]) -> None:
        specs = {name: service.details.spec for name, service in self._existing.items()}
        self._note(left_behind(self._app, self._name, loaded, specs, removed))

    def _require_cluster_support(self, desired: Mapping[str, changes.DesiredService]) -> None:
        app = self._app
        options = self._options
        changes.require_platforms(app, desired, detach=options.goal is Goal.WRITTEN)
        # The full check costs a request per service.
        if options.turns is None:
            changes.require_known_settings(app, desired)
        else:
            require_known_after(app, TURNS, (change.spec for change in desired.values()))

    def _warn_of_changes(
        self, replaced: Mapping[str, ServiceSpec], desired: Mapping[str, changes.DesiredService]
    ) -> None:
        changes.warn_of_changes(self._app, desired)
        warn_of_loosened_guards(
            self._app,
            list(replaced.values()),
            [change.spec for change in desired.values()],
            when="after this deployment, ",
        )


def _among(
    after: Mapping[str, Sequence[Dependency]], names: Collection[str]
) -> dict[str, list[Dependency]]:
    """The dependencies of these services, without those on services outside the deployment."""
    return {name: [need for need in after.get(name, ()) if need.service in names] for name in names}


def _prepare_specs(
    app: App, loaded: LoadedStack, desired: Sequence[secrets.DesiredFile], name: str, *, dry: bool
) -> list[Json]:
    """Create missing networks, secrets and configs unless ``dry``; return specs that use them."""
    stack = loaded.stack
    networks, files = resolve_externals(app, stack.networks, desired)
    files |= secrets.ensure_files(app, desired, dry=dry)
    if not dry:
        secrets.drop_older_memory(app, name, desired)
    networks |= stack_networks.ensure_networks(app, name, stack.networks, dry=dry)
    specs = stack.services
    if stack.labels_before_ipv6 and has_older_manager(app, name):
        specs = [_without_ipv6_address(app, spec, stack.labels_before_ipv6) for spec in specs]
    return stack_networks.with_network_ids(secrets.with_file_references(specs, files), networks)


def _without_ipv6_address(app: App, spec: Json, older: Mapping[str, dict[str, str]]) -> Json:
    name = decode(spec, ServiceSpec).name
    if (labels := older.get(name)) is None:
        return spec
    app.warn(
        f"service {name} is published at {labels.get(ADDRESS.name, 'every IPv4 address')}"
        ": a manager with an older release of swarmlet cannot publish ports at an IPv6 address; "
        "upgrade all managers, then deploy again"
    )
    return spec | {"Labels": labels}


def resolve_externals(
    app: App,
    networks: Sequence[StackNetwork],
    files: Sequence[secrets.DesiredFile],
) -> tuple[dict[str, str], dict[tuple[FileObjectKind, str], Json]]:
    """Look up a stack's external objects: network IDs, and references to secrets and configs.

    Raises NoSuchObject, which names all that are missing.
    """
    missing: dict[str, str] = {}  # the command that creates each missing object
    ids: dict[str, str] = {}
    for network in networks:
        if network.body is None:
            if found := find_object(app.client, NETWORKS, network.name, {"scope": "swarm"}):
                ids[network.name] = found.id
            else:
                missing[f"network {network.name}"] = f"swarmlet network create {network.name}"
    references: dict[tuple[FileObjectKind, str], Json] = {}
    for file in files:
        if file.body is None:
            if existing := app.client.find(f"{file.kind.path}/{quote_segment(file.name)}"):
                file_id = decode(existing, ApiObject).id
                references[file.kind, file.stack_key] = file.reference(file_id)
            else:
                noun = file.kind.noun
                missing[f"{noun} {file.name}"] = f"swarmlet {noun} create {file.name} FILE"
    if missing:
        verb = "does" if len(missing) == 1 else "do"
        raise NoSuchObject(
            f"{', '.join(missing)} {verb} not exist, nothing was deployed",
            why="the stack file declares this as external, so swarmlet does not create it",
            advice=", ".join(missing.values()),
        )
    return ids, references
