"""``stack deploy --build``: builds the images of a stack, and pushes them to the cluster."""

from swarmlet.cli.app import App
from swarmlet.cli.service import registry
from swarmlet.cli.stack.config import LoadedStack


def build_images(
    app: App, loaded: LoadedStack, *, dry: bool
) -> dict[str, registry.PinnedImage | None]:
    """Build all images, then push them: a build that fails changes nothing in the cluster."""
    if dry or not loaded.builds:
        for image in loaded.builds:
            app.out(f"image {image}  would be built and pushed")
        return dict.fromkeys(map(registry.full_name, loaded.builds))
    from swarmlet.cli.image.local_engine import EngineCli
    from swarmlet.cli.image.upload import push_from_engine

    app.client.get("/swarm")  # a worker says so before the builds
    engine = EngineCli(app)
    for image, build in loaded.builds.items():
        app.note(f"image {image}  building")
        words = ("build", f"--tag={image}", *(["--quiet"] if app.quiet else []), *build.arguments)
        engine.run(*words, stdin=build.stdin.encode())
    return {
        registry.full_name(image): registry.with_platforms(
            app, push_from_engine(app, engine, image)
        )
        for image in loaded.builds
    }
