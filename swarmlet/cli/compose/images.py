"""``compose pull`` and ``build``: choose the images of the next ``up``, and change no service."""

from collections.abc import Sequence
from typing import TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import HUSH
from swarmlet.cli.compose import deploying
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.options import ignored, refused
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import CliError
from swarmlet.cli.service import edit, registry
from swarmlet.cli.stacks import pulled_images
from swarmlet.cli.stacks.build import build_images
from swarmlet.cli.stacks.config import LoadedStack, load_stack
from swarmlet.cli.stacks.selection import only_services
from swarmlet.model.api.image_lookups import LookupQuery
from swarmlet.model.basic_labels import NEVER
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.compose.outline import with_dependencies


class _PullOptions(TypedDict):
    include_deps: bool
    ignore_buildable: bool
    ignore_pull_failures: bool
    policy: str
    auth: bool


@click.command(epilog=example("swarmlet compose pull && swarmlet compose up -d"))
@flags.SERVICES
@click.option("--include-deps", is_flag=True, help="Also for the services that SERVICE needs.")
@click.option("--ignore-buildable", is_flag=True, help="Leave out services with build:.")
@click.option("--ignore-pull-failures", is_flag=True, help="Go on without an image that fails.")
@click.option(
    "--policy", type=click.Choice(["always", "missing"]), default="always",
    help="With missing, skip the tags whose image is already known.",
)  # fmt: skip
@flags.REGISTRY_AUTH
@HUSH
@ignored("--parallel", "--no-parallel")
@pass_app
def pull(app: App, /, names: tuple[str, ...], **how: Unpack[_PullOptions]) -> None:
    """Look up the newest image of each tag, for the next compose up or compose run.

    No service changes. The nodes download an image when they need it.
    """
    project = ComposeProject(app, names)
    loaded = _load(app, project, with_deps=how["include_deps"])
    pulled = pulled_images.read_pulled(app, project.name, project.deployed.values())
    services = project.deployed.values()
    present = pulled_images.present_images(services, pulled)
    specs = [
        spec
        for spec in loaded.specs()
        if deploying.has_registry_image(project, loaded, spec)
        if not registry.is_pinned(spec.image)
        if not (how["ignore_buildable"] and pulled_images.tag_of(spec) in loaded.unbuilt)
        if not (how["policy"] == "missing" and pulled_images.tag_of(spec) in present)
    ]
    for spec in loaded.specs():
        if project.outline[project.short_name(spec.name)].pull_policy == NEVER:
            app.note(f"service {spec.name}  skipped, since its pull_policy is never")
    found = {}
    failed = []
    for tag, answer in _look_up(app, project, specs, auth=how["auth"]).items():
        if isinstance(answer, registry.UnresolvedImage):
            app.warn(f"image {tag} could not be accessed on a registry ({answer.reason})")
            if tag not in loaded.unbuilt:  # else it can be built
                failed.append(tag)
        elif answer.is_pushed:
            registry.report(app, tag, answer)
        else:
            found[tag] = answer
            is_same = tag in present and present[tag].image == answer.image
            app.note(f"image {tag}  {'is up to date' if is_same else 'pulled'}")
    # All or nothing: the services of an application often need the same version.
    if failed and not how["ignore_pull_failures"]:
        raise CliError(
            f"{', '.join(failed)} could not be pulled, so no tag has changed",
            advice="for a private image, run docker login, and add --with-registry-auth; "
            "--ignore-pull-failures goes on without it",
        )
    if found:
        record = {**pulled, **pulled_images.as_pulled(found, services)}
        pulled_images.write_pulled(app, project.name, record)


def _look_up(
    app: App, project: ComposeProject, specs: Sequence[ServiceSpec], *, auth: bool
) -> dict[str, registry.DigestResult]:
    """Look up the digests of these services' images, and return the answers by tag.

    Without the user's login, that of a deployed service is used.
    """
    headers = {}
    queries = {}
    for spec in specs:
        tag = pulled_images.tag_of(spec)
        headers[tag] = edit.registry_headers(tag, with_auth=auth)
        if service := project.existing.get(spec.name):
            queries[tag] = LookupQuery(service=service.details.id)
    return registry.resolve_digests(app, headers, queries)


class _BuildOptions(TypedDict):
    no_cache: bool
    pull: bool
    build_arg: tuple[str, ...]
    ssh: str
    with_dependencies: bool


@click.command(epilog=example("swarmlet compose build --pull && swarmlet compose up -d"))
@flags.SERVICES
@click.option("--no-cache", is_flag=True, help="Repeat all steps of the builds.")
@click.option("--pull", is_flag=True, help="Take the newest base images.")
@click.option("--build-arg", multiple=True, metavar="KEY=VALUE", help="Variable of the builds.")
@click.option("--ssh", default="", metavar="KEY", help="SSH agent or key for the builds.")
@click.option("--with-dependencies", is_flag=True, help="Also for the services that SERVICE needs.")
@HUSH
@ignored("--parallel", "--compress", "--force-rm", "--no-rm")
@ignored("--progress", "-m", "--memory", takes_value=True)
@refused("--push", way="the images go to the cluster without it; for a registry, use docker push")
@refused("--builder", way="set the variable BUILDX_BUILDER", takes_value=True)
@refused("--provenance", "--sbom", way="write it below build: in the file", takes_value=True)
@refused("--print", "--check", way="it needs no cluster, so use docker compose build")
@pass_app
def build(app: App, /, names: tuple[str, ...], **how: Unpack[_BuildOptions]) -> None:
    """Build the images of services on this machine, and push them to the cluster.

    No service changes before the next compose up.
    """
    project = ComposeProject(app, names)
    loaded = _load(app, project, with_deps=how["with_dependencies"])
    loaded_names = (project.short_name(spec.name) for spec in loaded.specs())
    buildable = [name for name in loaded_names if project.outline[name].has_build]
    if not buildable:
        app.note("no service to build: none has build:")
        return
    arguments = [f"--build-arg={pair}" for pair in how["build_arg"]]
    if how["no_cache"]:
        arguments.append("--no-cache=true")
    if how["pull"]:
        arguments.append("--pull=true")
    if how["ssh"]:
        arguments.append(f"--ssh={how['ssh']}")
    loaded = deploying.with_builds(app, project, loaded, buildable, arguments)
    build_images(app, loaded, project.name, dry=False)


def _load(app: App, project: ComposeProject, *, with_deps: bool) -> LoadedStack:
    """Load the named services, or all enabled ones. Their secrets' files may be missing."""
    chosen = project.named or project.enabled
    if with_deps:
        chosen = with_dependencies(project.outline, chosen)
    sources = project.sources()._replace(existing=project.existing)
    loaded = load_stack(app, sources, project.name, after="nothing was changed.")
    return only_services(loaded, set(map(project.full_name, chosen)))
