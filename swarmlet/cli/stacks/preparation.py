"""Makes the specs that a deployment wants from its files, and uploads what they refer to."""

import copy
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.common.known_settings import require_known_after
from swarmlet.cli.common.loose_journals import journal_warnings
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.older_managers import has_older_manager
from swarmlet.cli.errors import NoSuchObject
from swarmlet.cli.service.registry import PinnedImage
from swarmlet.cli.stacks import (
    access,
    changes,
    compose_projects,
    config,
    returns,
    secrets,
)
from swarmlet.cli.stacks import networks as stack_networks
from swarmlet.cli.stacks.checks import require_workable, specs_from_file
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.effects import Wording
from swarmlet.cli.stacks.endings import Ending, find_endings
from swarmlet.cli.stacks.history import read_history
from swarmlet.cli.stacks.image_volumes import require_lasting_at_start, with_image_volumes
from swarmlet.cli.stacks.images import resolve_images
from swarmlet.cli.stacks.last_mounts import read_last_mounts
from swarmlet.cli.stacks.left_volumes import MountComparison
from swarmlet.cli.stacks.lost_values import Running
from swarmlet.cli.stacks.origins import OriginCheck
from swarmlet.cli.stacks.privileges import drop_forbidden_privileges
from swarmlet.cli.stacks.treatments import (
    has_files_of_rollback,
    treated_services,
    unsent_route_secrets,
    with_new_files,
)
from swarmlet.cli.stacks.turn import read_turns
from swarmlet.cli.stacks.wanted import PreparedStack, preview
from swarmlet.client.api import quote_segment
from swarmlet.client.objects import find_object
from swarmlet.client.typed import decode
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.base import ApiObject
from swarmlet.model.api.docker.networks import NETWORKS
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.plan_routes import TURNS
from swarmlet.model.api.wanted_stacks import PlanPreview, Treatment, WantedService, WantedStack
from swarmlet.model.dependencies import DEPENDS_ON, label_text
from swarmlet.model.json_types import Json
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.publish_addresses import ADDRESS
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_plans import Goal
from swarmlet.model.volumes.mount_changes import mounts_in
from swarmlet.model.volumes.writers import Writer, written_mounts
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.references import FileObjectKind
from swarmlet.stack.resources import StackNetwork


class Preparation:
    """Prepares a deployment, again whenever the stack changes, but checks and builds only once.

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
        self._turns = options.turns
        self._history = cache(partial(read_history, app, name))
        #: A plan may be worked out several times, and says each thing once.
        self._said: set[str] = set()
        self._warn_of_unset_variables()
        self._confined = access.check_stack(app, loaded, name, prune=options.prune)
        require_workable(app, loaded, name, existing, options)
        self._require_values()
        self.images = resolve_images(app, loaded, name, existing, options)
        self.built: dict[str, PinnedImage | None] = {}
        if loaded.builds:
            from swarmlet.cli.stacks import build  # noqa: PLC0415 - it loads an HTTP server

            self.built = build.build_images(app, loaded, name, dry=options.dry)
            if not options.dry:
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
        self._turns = read_turns(self._app, self._name)
        self._history.cache_clear()
        require_workable(self._app, self._loaded, self._name, self._existing, self._options)
        self._require_values()

    def prepare(self, *, stores_needs: bool) -> PreparedStack:
        """Upload what is missing, and say what the deployment means for the stack as it is now.

        ``stores_needs`` says that the managers know ``depends_on``. Raises SwarmletError.
        """
        options = self._options
        existing = {name: s for name, s in self._existing.items() if name not in options.spared}
        current = {name: service.details.spec for name, service in existing.items()}
        loaded = self._with_image_volumes(self._app, options)
        stack = loaded.stack
        in_file = specs_from_file(loaded, existing, options)
        compose_projects.require_harmless(self._app, in_file, current, imported=options.imported)
        files = config.desired_files(stack.files, loaded.data)
        files, old_secrets = returns.check_secrets(
            loaded, files, self._existing, options.treatments, self._history
        )

        # ``asked`` is what the files say. ``desired`` is what this command makes of it: a restart,
        # for example, keeps the present settings.
        asked = self._desired(self._upload(loaded, files, stores_needs=stores_needs))
        desired = treated_services(asked, options.treatments)
        replaced = {
            name: spec for name, spec in current.items() if options.prune or name in desired
        }
        endings = list(find_endings(replaced, {name: s.spec for name, s in desired.items()}))
        desired = self._with_wording(desired, loaded, old_secrets, endings)
        self._require_cluster_support(desired)
        require_lasting_at_start(self._app, desired)
        self._warn_of_changes(replaced, desired)
        # Afterwards is too late: a new container may have no journal yet that would be found.
        renewed = (each.existing for each in desired.values() if each.update.gets_new_tasks)
        self.warn_of_loose_journals(each.details.spec for each in renewed if each)

        obsolete = sorted(existing.keys() - desired.keys())
        change = PreparedStack(self._wanted(loaded, asked), asked, desired, self._existing)
        if check := self._origin_check():
            change = check.with_origins(change)
            self._note(check.lines(obsolete if options.prune else ()))
        self._note(self._lines_of_volumes(desired, replaced.keys() - desired.keys()))
        self._note(self._lines_of_reloaded_files(desired))
        self._note(returns.lines_of_images(desired, self._history))
        self._warn(unsent_route_secrets(asked, options.treatments))
        self._warn(old_secrets.values())
        self._warn(f"with this deployment, {ending.text}" for ending in endings)
        return change

    def warn_of_loose_journals(self, specs: Iterable[ServiceSpec]) -> None:
        self._warn(journal_warnings(self._app, specs))

    def quiet_preview(self) -> PlanPreview | None:
        """The plan for the stack as it is now, without uploading anything."""
        if not self._options.manager_plans:
            return None
        quiet = copy.copy(self._app)
        quiet.quiet = True  # its notes come when the deployment's turn has come
        try:
            loaded = self._with_image_volumes(quiet, self._options._replace(dry=True))
            return self._preview_by_names(loaded)
        except SwarmletError:
            return None  # the plan that runs may yet remove the cause

    def _preview_by_names(self, loaded: LoadedStack) -> PlanPreview:
        """The plan for specs that only name their networks and files, which may not exist yet."""
        stack = loaded.stack
        files = config.desired_files(stack.files, loaded.data)
        references = {(file.kind, file.stack_key): file.reference("") for file in files}
        specs = secrets.with_file_references(stack.services, references)
        specs = access.with_confined_fields(self._with_needs(loaded, specs), self._confined)
        wanted = self._wanted(loaded, self._desired(specs))
        networks = [decode(each.body, NetworkSpec) for each in stack.networks if each.body]
        return preview(self._app, self._name, wanted, self._existing, self._options, networks)

    def _wanted(
        self, loaded: LoadedStack, asked: Mapping[str, changes.DesiredService]
    ) -> WantedStack:
        options = self._options
        services = [
            WantedService(
                spec=service.pinned_json,
                registry_auth=next(iter(service.headers.values()), ""),
                treatment=options.treatments.get(name, Treatment.UPDATE),
                after=tuple(loaded.stack.after.get(name, ())),
                is_unbuilt=service.is_unbuilt,
                keeps_image=service.keeps_digest,
            )
            for name, service in asked.items()
        ]
        sharers = (spec for spec in loaded.left_out if written_mounts(Writer.of(spec)))
        return WantedStack(
            services=tuple(services),
            kind=options.kind,
            prune=options.prune,
            spared=tuple(sorted(options.spared)),
            left_out=tuple(map(msgspec.to_builtins, sharers)),
            atomic=loaded.stack.atomic if options.atomic is None else options.atomic,
        )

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

    def _with_image_volumes(self, app: App, options: DeployOptions) -> LoadedStack:
        services = self._desired(self._loaded.stack.services)
        return with_image_volumes(app, self._loaded, self._name, services, options)

    def _origin_check(self) -> OriginCheck | None:
        # The files of an import are on another machine.
        if self._loaded.checkout is None or self._options.imported:
            return None
        origins = self._turns.origins if self._turns else {}
        running = {
            name: Running(service.details.spec, origins.get(name))
            for name, service in self._existing.items()
        }
        return OriginCheck(self._loaded, running, self._options, self._history)

    def _warn_of_unset_variables(self) -> None:
        """Warn of the unset variables, except those that the deployment's error will name."""
        check = self._origin_check()
        refused = {variable for _, variable in check.emptied()} if check else set()
        unset = (warning for warning in self._loaded.held_warnings if warning.variable)
        self._warn(warning.line for warning in unset if warning.variable not in refused)

    def _require_values(self) -> None:
        """Raise NotConfirmed if a required variable would lose its value."""
        check = self._origin_check()
        refusal = check.refusal(self._name) if check else None
        if refusal is None:
            return
        if not self._options.dry:
            raise refusal
        # A pipeline previews a pull request without the passwords, and reads the exit status.
        self._warn([f"{refusal.message}, so the deployment would stop"])

    def _with_wording(
        self,
        desired: Mapping[str, changes.DesiredService],
        loaded: LoadedStack,
        told_files: Collection[str],
        endings: Sequence[Ending],
    ) -> dict[str, changes.DesiredService]:
        check = self._origin_check()
        files = {file.name: returns.describe_source(file, loaded) for file in loaded.stack.files}
        worded = {}
        for name, service in desired.items():
            told_variables = check.told_variables(name) if check else ()
            told_labels = {label for e in endings if e.service == name for label in e.labels}
            wording = Wording(files, told_variables, told_files, told_labels)
            worded[name] = service._replace(wording=wording)
        return worded

    def _desired(self, specs: Sequence[Json]) -> dict[str, changes.DesiredService]:
        answers, logins = self.images
        return changes.desired_services(specs, self._existing, self.built, answers, logins)

    def _upload(
        self, loaded: LoadedStack, files: Sequence[secrets.DesiredFile], *, stores_needs: bool
    ) -> list[Json]:
        """Create the networks and files that are missing, and return the specs to store."""

        @cache
        def require_plan() -> None:
            """A deployment that is refused must leave no networks or files behind."""
            self._preview_by_names(loaded)

        specs = _prepare_specs(
            self._app, loaded, files, require_plan, dry=self._options.dry, name=self._name
        )
        if stores_needs:
            specs = self._with_needs(loaded, specs)
        specs = drop_forbidden_privileges(self._app, specs)
        return access.with_confined_fields(specs, self._confined)

    def _with_needs(self, loaded: LoadedStack, specs: Sequence[Json]) -> list[Json]:
        """The specs with their ``depends_on`` as a label."""
        labelled = []
        for spec in specs:
            needs = loaded.stack.after.get(spec["Name"])
            label = {DEPENDS_ON.name: label_text(self._name, needs)} if needs else {}
            labelled.append(spec | {"Labels": spec["Labels"] | label})
        return labelled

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

    def _lines_of_volumes(
        self, desired: Mapping[str, changes.DesiredService], pruned: Collection[str]
    ) -> Iterator[str]:
        present = [service.details.spec for service in self._existing.values()]
        # The data of removed services matters only if a service is created.
        turns = None if self._existing.keys() >= desired.keys() else self._turns
        comparison = MountComparison(
            last=read_last_mounts(self._app, present, turns),
            wanted={name: mounts_in(service.spec) for name, service in desired.items()},
            staying={*self._existing, *self._options.spared}.difference(desired, pruned),
            pruned=pruned,
        )
        for notice in comparison.changes():
            self._app.explained.add(notice)
            yield notice.text
        yield from comparison.left_behind()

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
        for warning in self._loaded.held_warnings:
            service = desired.get(warning.service)
            if service and (service.existing is None or service.changed is not None):
                self._warn([warning.line])
        changes.warn_of_changes(self._app, desired)
        warn_of_loosened_guards(
            self._app,
            list(replaced.values()),
            [change.spec for change in desired.values()],
            when="after this deployment, ",
        )


def _prepare_specs(
    app: App,
    loaded: LoadedStack,
    desired: Sequence[secrets.DesiredFile],
    before_creating: Callable[[], None],
    *,
    name: str,
    dry: bool,
) -> list[Json]:
    """Create missing networks, secrets and configs unless ``dry``; return specs that use them."""
    stack = loaded.stack
    networks, files = resolve_externals(app, stack.networks, desired)
    files |= secrets.ensure_files(app, desired, before_creating, dry=dry)
    if not dry:
        secrets.drop_older_memory(app, name, desired)
    networks |= stack_networks.ensure_networks(app, name, stack.networks, before_creating, dry=dry)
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
