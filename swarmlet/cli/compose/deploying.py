"""Deploys some services of a project with Compose's rules for images, through ``stack deploy``."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.compose.node_folders import note_deployment
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import CliError
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.cli.service import edit, registry
from swarmlet.cli.stacks import pulled_images
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.config import LoadedStack, StackInputs, load_builds, load_stack
from swarmlet.cli.stacks.deploy import deploy_stack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.selection import only_services
from swarmlet.cli.stand_in import pulled_by_script
from swarmlet.model.api.images import ListedImage
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_plans import Goal
from swarmlet.stack.builds import builders_of
from swarmlet.stack.compose.outline import profiles_of

#: The values of ``pull_policy`` that ask for no look-up of a tag that is known.
_KEEPING_POLICIES: Final = ("", "missing", "if_not_present", "never", "build")


class ImageChoice(NamedTuple):
    """The options ``--pull``, ``--build`` and ``--no-build``."""

    pull: str = "policy"
    builds_all: bool = False
    builds_none: bool = False


def load_services(
    app: App, project: ComposeProject, names: Collection[str], sources: StackInputs
) -> LoadedStack:
    """Load a project's files, and keep these services. Raises SwarmletError."""
    # The rewrite of a service depends on the others. So one that runs for a profile stays in view.
    profiles = sorted({*sources.profiles, *profiles_of(project.outline, project.deployed)})
    sources = sources._replace(profiles=profiles, existing=project.existing, only=names)
    loaded = load_stack(app, sources, project.name, after="nothing was changed.", deploys=True)
    return only_services(loaded, set(map(project.full_name, names)))


def waiting_options(*, wait: bool, wait_timeout: int) -> DeployOptions:
    """The options for ``--wait`` and ``--wait-timeout``."""
    options = DeployOptions(goal=Goal.SERVING if wait else Goal.STARTED)
    if wait_timeout:
        return options._replace(timeout=wait_timeout, is_default_timeout=False)
    return options


def deploy_services(
    app: App,
    project: ComposeProject,
    loaded: LoadedStack,
    treatments: Mapping[str, Treatment],
    options: DeployOptions,
) -> dict[str, DesiredService]:
    """Deploy the loaded services, and report or prune orphans. Other services stay as is."""
    options = options_for(project, loaded, treatments, options)
    deployed = deploy_stack(app, loaded, project.name, project.existing, options)
    note_deployment(app)
    return deployed


def options_for(
    project: ComposeProject,
    loaded: LoadedStack,
    treatments: Mapping[str, Treatment],
    options: DeployOptions,
) -> DeployOptions:
    """The options of a deployment that changes only the loaded services, and prunes orphans."""
    in_hand = {spec.name for spec in loaded.specs()}
    if options.prune or not project.is_set("COMPOSE_IGNORE_ORPHANS"):
        in_hand.update(map(project.full_name, project.orphans))
    return options._replace(
        # Also those that a colleague creates while this command waits for its turn.
        spared={*project.existing, *map(project.full_name, project.outline)} - in_hand,
        treatments={project.full_name(name): each for name, each in treatments.items()},
        is_brief=True,
        turns=project.turns,
    )


def choose_images(
    app: App,
    project: ComposeProject,
    loaded: LoadedStack,
    options: DeployOptions,
    choice: ImageChoice,
) -> tuple[LoadedStack, DeployOptions]:
    """Decide which images to build or to look up: only missing or requested ones."""
    pushed = pulled_images.pushed_tags(app)
    specs = {project.short_name(spec.name): spec for spec in loaded.specs()}
    # A script's docker pull has reached only the manager's engine, and is meant as an upgrade.
    renewed = {*pushed, *map(registry.full_name, pulled_by_script())}
    settled = [
        spec
        for name, spec in specs.items()
        if pulled_images.tag_of(spec) not in renewed and not _is_pulled(project, name, choice)
    ]
    pulled = pulled_images.read_pulled(app, project.name, project.deployed.values())
    known = pulled_images.known_images(settled, project.existing, pulled)
    to_build = []
    for name, spec in specs.items():
        if not project.outline[name].has_build or choice.builds_none:
            continue
        is_at_hand = spec.name in known or pulled_images.tag_of(spec) in pushed
        if choice.builds_all or "build" in {choice.pull, project.outline[name].pull_policy}:
            to_build.append(name)
        elif not is_at_hand and not _can_pull(app, project, loaded, spec, auth=options.auth):
            to_build.append(name)
    if not choice.builds_none:
        others = {name: spec for name, spec in specs.items() if name not in to_build}
        to_build += _withdrawn_builds(app, project, others, pushed, pulled)
    for name, spec in specs.items():
        # A digest from a registry would replace the nodes' own image with a stranger's.
        if _is_never_pulled(project, name, choice) and pulled_images.tag_of(spec) not in pushed:
            known.setdefault(spec.name, None)
    return with_builds(app, project, loaded, to_build), options._replace(known_images=known)


def _withdrawn_builds(
    app: App,
    project: ComposeProject,
    specs: Mapping[str, ServiceSpec],
    pushed: Mapping[str, ListedImage],
    pulled: pulled_images.PulledTags,
) -> list[str]:
    """The services whose last build was rolled back, and which are therefore built again.

    Their tag still names that build. It would come back, under the commit that has reverted it.
    """
    built = {name: spec for name, spec in specs.items() if project.outline[name].has_build}
    if not built:
        return []
    services = project.deployed.values()
    tags = pulled_images.withdrawn_tags(app, project.name, services, pushed, pulled)
    names = [name for name, spec in built.items() if pulled_images.tag_of(spec) in tags]
    # A pipeline may deploy from a machine without an engine. It gets a warning from the planner.
    if not (names and _has_engine(app)):
        return []
    app.note(f"{', '.join(names)}: the last build was rolled back, so the image is built again")
    return names


def _has_engine(app: App) -> bool:
    try:
        return bool(EngineCli(app).platform)
    except CliError:
        return False


def _is_pulled(project: ComposeProject, name: str, choice: ImageChoice) -> bool:
    if choice.pull == "policy":
        return project.outline[name].pull_policy not in _KEEPING_POLICIES
    return choice.pull == "always"


def _is_never_pulled(project: ComposeProject, name: str, choice: ImageChoice) -> bool:
    """Whether a service's image is neither pulled nor built, so the nodes must have it."""
    policy = project.outline[name].pull_policy if choice.pull == "policy" else choice.pull
    return policy == "never" and not project.outline[name].has_build


def has_registry_image(project: ComposeProject, loaded: LoadedStack, spec: ServiceSpec) -> bool:
    """Whether a service's image may be pulled from a registry.

    If it may not, an image of that name in a registry could be a stranger's.
    """
    policy = project.outline[project.short_name(spec.name)].pull_policy
    return policy not in {"never", "build"} and pulled_images.tag_of(spec) not in loaded.unnamed


def _can_pull(
    app: App, project: ComposeProject, loaded: LoadedStack, spec: ServiceSpec, *, auth: bool
) -> bool:
    if not has_registry_image(project, loaded, spec):
        return False
    image = spec.image
    answers = registry.resolve_digests(app, {image: edit.registry_headers(image, with_auth=auth)})
    return isinstance(answers.get(image), registry.PinnedImage)


def with_builds(
    app: App,
    project: ComposeProject,
    loaded: LoadedStack,
    names: Collection[str],
    arguments: Sequence[str] = (),
) -> LoadedStack:
    """Add the builds of these services, with further ``arguments`` of ``docker build``."""
    if not names:
        return loaded
    builds = load_builds(app, project.sources(), project.name)
    full_names = set(map(project.full_name, names))
    wanted = [spec.image for spec in loaded.specs() if spec.name in full_names]
    chosen = {}
    while wanted:
        for image in builders_of(wanted.pop(), builds):
            if image not in chosen:
                *own, context = builds[image].arguments
                more = (argument for argument in arguments if argument not in own)
                chosen[image] = replace(builds[image], arguments=(*own, *more, context))
                # The images of "additional_contexts: service:NAME" must exist first.
                wanted += builds[image].base_images("")
    return loaded._replace(builds={image: chosen[image] for image in builds if image in chosen})
