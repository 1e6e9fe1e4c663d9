"""``stack deploy --build``: builds the images of a stack, and pushes them to the cluster."""

import os
import secrets
from collections.abc import Generator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.images import new_layers, upload
from swarmlet.cli.images.archive import ImageBlobs
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.cli.service import registry
from swarmlet.cli.service.edit import image_of
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.model.images.store import FROM_STORE
from swarmlet.model.json_types import Json
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.stack.builds import ImageBuild, builders_of

#: Options that only BuildKit has. Docker 20.10 uses it if asked; newer clients need buildx.
_BUILDKIT_OPTIONS: Final = ("--secret=", "--ssh=", "--build-context=", "--provenance=", "--sbom=")

_PULL: Final = "--pull=true"


def build_images(
    app: App, loaded: LoadedStack, stack: str, *, dry: bool
) -> dict[str, registry.PinnedImage | None]:
    """Build all images, then push them, so that a failed build changes nothing in the cluster.

    Returns the pushed images by name and tag; in a ``dry`` run, each is None.
    """
    builds = loaded.builds
    bases = {image: build.base_images(_read_dockerfile(build)) for image, build in builds.items()}
    names = {
        image: list(dict.fromkeys(map(registry.full_name, (image, *builds[image].tags))))
        for image in build_order(app, builds, bases)
    }
    if dry or not builds:
        for image in names:
            app.out(f"image {image}  would be built and pushed")
        return {name: None for tags in names.values() for name in tags}
    app.client.get("/nodes")  # on a worker, fail before the builds
    app.explained.add(SpecNotice(FROM_STORE, NoticeCause.IMAGE_FROM_STORE))
    engine = EngineCli(app)
    users = {image: _services_with(loaded, tags) for image, tags in names.items()}
    with ThreadPoolExecutor(max_workers=1) as pool:
        load_options = pool.submit(_load_options, engine)
        builds = _for_the_nodes(app, engine, builds, users)
    pushed: dict[str, registry.PinnedImage | None] = {}
    app.begin_connecting()  # the push needs a connection of its own, which is ready after the build
    with closing(_Builder(app, engine, builds, load_options.result())) as builder:
        own_names = {image: builder.build(image, bases[image]) for image in names}
        for image, tags in names.items():
            uploads = {
                tag: upload.ImageUpload(app, upload.parse_target(tag), stack) for tag in tags
            }
            pushed |= _push(app, engine, own_names[image], uploads, users[image])
    return pushed


def _load_options(engine: EngineCli) -> list[str]:
    """The options by which a build ends in the engine.

    Some builders of buildx keep the image to themselves, and the old one would be pushed.
    """
    return ["--load"] if "--load" in engine.output("build", "--help") else []


def _services_with(loaded: LoadedStack, tags: Sequence[str]) -> list[Json]:
    return [spec for spec in loaded.stack.services if registry.full_name(image_of(spec)) in tags]


def _for_the_nodes(
    app: App,
    engine: EngineCli,
    builds: Mapping[str, ImageBuild],
    users: Mapping[str, Sequence[Json]],
) -> dict[str, ImageBuild]:
    """Give each build a platform that its nodes run. Raises RemoteError if it names another."""
    chosen = dict(builds)
    default = os.environ.get("DOCKER_DEFAULT_PLATFORM")
    for image, build in builds.items():
        if named := build.platforms or list(filter(None, [default])):
            for spec in users[image]:
                unbuilt = registry.PinnedImage(image_of(spec), list(map(_spec_platform, named)))
                registry.require_platform(app, spec, unbuilt, waits=True)
        elif platform := _platform_of_nodes(app, engine, image, users[image]):
            chosen[image] = build.for_platform(platform)
    return chosen


def _platform_of_nodes(app: App, engine: EngineCli, image: str, users: Sequence[Json]) -> str:
    """The platform for which to build an image; "" for that of the user's engine."""
    wanted = [set(found) for spec in users if (found := registry.node_platforms(app, spec))]
    if not wanted:
        return ""
    everywhere = set.union(*wanted)
    fitting = set.intersection(*wanted) or everywhere
    own = engine.platform
    platform = own if own in fitting else min(fitting)
    if others := sorted(everywhere - {platform}):
        app.warn(
            f"image {image} is built for {platform}, so nodes with {', '.join(others)} will not "
            "run it; name all platforms under build: platforms:"
        )
    if platform == own or not own:
        return ""
    app.note(f"image {image}  is built for the nodes' {platform}; this machine emulates it")
    return platform


def _spec_platform(text: str) -> Json:
    system, _, rest = text.strip().lower().partition("/")
    if not rest:  # a builder takes an architecture alone too
        return {"OS": "linux", "Architecture": "" if system in {"linux", "local"} else system}
    return {"OS": system, "Architecture": rest.partition("/")[0]}


def _push(
    app: App,
    engine: EngineCli,
    name: str,
    uploads: Mapping[str, upload.ImageUpload],
    users: Sequence[Json],
) -> dict[str, registry.PinnedImage]:
    first = next(iter(uploads.values()))
    with closing(first), _exported(app, engine, name, first) as archive:
        for spec in users:  # an image that is refused does not get the tag
            unpushed = registry.PinnedImage(image_of(spec), archive.platforms)
            registry.require_platform(app, spec, unpushed, waits=False)
        return {
            tag: registry.PinnedImage(push.run(archive, is_rebuild=True), archive.platforms)
            for tag, push in uploads.items()
        }


@contextmanager
def _exported(
    app: App, engine: EngineCli, name: str, push: upload.ImageUpload
) -> Generator[ImageBlobs]:
    """Yield a built image for upload: only its new layers if that is worthwhile, or all."""
    image = engine.inspect(name) if engine.shares_loopback else None
    with ExitStack() as files:
        blobs = None
        if image is not None and image.size >= new_layers.WORTH_FROM:
            with app.note_if_slow(f"compressing the new layers of {push.reference.name}"):
                blobs = files.enter_context(new_layers.pushed_by_engine(engine, name, image, push))
        yield blobs or files.enter_context(upload.saved_image(app, engine, name))


def _read_dockerfile(build: ImageBuild) -> str | None:
    """Read a build's Dockerfile; None if it is remote or unreadable, which the builder reports."""
    if not build.dockerfile:
        return build.stdin or None
    path = Path(build.dockerfile)
    for candidate in (path, path.with_name(path.name.lower()), path.parent / "Containerfile"):
        if candidate.is_file():
            try:
                return candidate.read_text(encoding="utf-8", errors="replace")
            except OSError:
                break
    return None


def build_order(
    app: App, builds: Mapping[str, ImageBuild], bases: Mapping[str, Sequence[str]]
) -> list[str]:
    """Order images after their bases; those with a remote Dockerfile as late as possible."""
    needs = {
        image: {other for base in bases[image] for other in builders_of(base, builds)} - {image}
        for image in builds
    }
    sorter = TopologicalSorter(needs)
    try:
        sorter.prepare()
    except CycleError as error:
        app.warn(
            f"images build on each other in a circle ({', '.join(error.args[1])}), "
            "so one of them gets an older base; they are built in the order of the file"
        )
        return list(builds)
    rank = {
        image: (not (build.dockerfile or build.stdin), position)
        for position, (image, build) in enumerate(builds.items())
    }
    order: list[str] = []
    ready: list[str] = []
    while ready := sorted([*ready, *sorter.get_ready()], key=rank.__getitem__):
        order.append(ready.pop(0))
        sorter.done(order[-1])
    return order


class _Builder:
    """Runs ``docker build`` reproducibly, and loads the image into the local engine."""

    def __init__(
        self, app: App, engine: EngineCli, builds: Mapping[str, ImageBuild], load: Sequence[str]
    ) -> None:
        self._engine = engine
        self._app = app
        self._builds = builds
        self._own_names: list[str] = []
        self._load = load

    def build(self, image: str, bases: Sequence[str]) -> str:
        """Build and tag one image, and return a name that only this build has. Raises CliError.

        Another pipeline on the same engine may move the image's tag before it is pushed.
        """
        own_name = f"{upload.parse_target(image).name}:swarmlet-build-{secrets.token_hex(4)}"
        self._own_names.append(own_name)
        self._app.note(f"image {image}  building")
        build = self._builds[image]
        quiet = ["--quiet"] if self._app.quiet else []
        arguments = list(build.arguments)
        # An attestation has the time of the build, which would give each build a new digest.
        variables = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1", **build.secrets}
        if any(argument.startswith(_BUILDKIT_OPTIONS) for argument in arguments):
            variables["DOCKER_BUILDKIT"] = "1"
        foreign = [base for base in bases if {*builders_of(base, self._builds)} <= {image}]
        if foreign != list(bases):
            variables["BUILDX_BUILDER"] = ""  # only the engine's own builder sees its images
            if _PULL in arguments:  # it would replace the new base with the registry's
                arguments.remove(_PULL)
                self._pull(build, foreign)
        tags = [f"--tag={tag}" for tag in (image, *build.tags, own_name)]
        words = ("build", *tags, *quiet, *self._load, *arguments)
        self._engine.run(*words, stdin=build.stdin.encode(), variables=variables)
        return own_name

    def close(self) -> None:
        if self._own_names:
            self._engine.output("rmi", "--no-prune", *self._own_names)

    def _pull(self, build: ImageBuild, bases: Sequence[str]) -> None:
        platform = [a for a in build.arguments if a.startswith("--platform=") and "," not in a]
        if not (build.dockerfile or build.stdin):
            return
        for base in bases:
            if "$" not in base:
                self._engine.run("pull", "--quiet", *platform, "--", base)
