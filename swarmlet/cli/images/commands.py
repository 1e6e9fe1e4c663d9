"""``image push``, ``ls``, ``rm`` and ``login``."""

from typing import Final

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.options import FILE, HUSH, FilterValues, ObjectNameType, list_options
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.errors import UsageError
from swarmlet.cli.images import upload
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.cli.service import registry
from swarmlet.client.typed import ask
from swarmlet.model.api.images import LIST_IMAGES, REMOVE_IMAGE, ListedImage
from swarmlet.model.quantities import format_bytes

COLUMNS: Final = (
    Column("REPOSITORY", "Repository"),
    Column("TAG", "Tag"),
    Column("DIGEST", "Digest", 2),
    Column("SIZE", "Size"),
    Column("STORED", "Stored", 3),
    Column("COPIES", "Copies"),
    Column("NODES", "Nodes", 1),
    Column("SERVICES", "Services", 1),
)

_ONLY_STORED: Final = (
    "this lists only what the cluster stores; swarmlet service ls shows the images that run\n"
    "to find newer ones: swarmlet compose pull"
)


@click.command(
    epilog=example("swarmlet image push app:2", "swarmlet image push --input app.tar app:2")
)
@click.option(
    "-i", "--input", "archive", metavar="FILE", type=FILE,
    help="Read the image from an archive of docker save, or an OCI archive; - is stdin.",
)  # fmt: skip
@HUSH
@click.argument("image")
@pass_app
def push(app: App, image: str, archive: str | None) -> None:
    """Push IMAGE from this machine's engine to the cluster, for all nodes.

    Prints its name with its digest. Only missing layers are sent, and a push that was interrupted
    continues where it stopped.
    """
    reference = upload.parse_target(image)
    source = (
        upload.archive_file(archive)
        if archive is not None
        else upload.saved_image(app, EngineCli(app), image)
    )
    with source as saved:
        app.out(upload.ImageUpload(app, reference).run(saved))
    registry.warn_of_platform(app, registry.PinnedImage(image, saved.platforms))


@click.command(epilog=example("swarmlet image ls", "swarmlet image ls -f name=shop"))
@list_options("name")
@pass_app
def ls(app: App, wanted: FilterValues) -> None:
    """List the images of the cluster's store, with their nodes and the services that need them.

    For the images that services run: swarmlet service ls. To see whether there are newer ones:
    swarmlet compose pull.
    """
    prefixes = tuple(wanted.get("name") or [""])
    images = [i for i in ask(app.client, LIST_IMAGES) if i.repository.startswith(prefixes)]
    images.sort(key=lambda image: (image.repository, image.pushed_at))
    is_short = not app.no_trunc and app.style == "table"
    rows = [
        _row(image) | {"Tag": tag, "Digest": image.digest[7:19] if is_short else image.digest}
        for image in images
        for tag in image.tags or ["<none>"]
    ]
    if app.quiet:
        rows = list({row["ID"]: row for row in rows}.values())
    print_table(app, COLUMNS, rows, key="ID")
    if not rows or app.is_terminal(err=True):
        app.note_below_list(_ONLY_STORED)
    registry.warn_of_missing_copies(app)


def _row(image: ListedImage) -> dict[str, str]:
    nodes = image.nodes
    return {
        "ID": f"{image.repository}@{image.digest}",
        "Repository": image.repository,
        "Size": format_bytes(image.size),
        "Stored": ago.describe_age(
            image.pushed_at, after=" ago (cache)" if image.cached else " ago"
        ),
        "Copies": f"{sum(node.up for node in nodes)}/{image.wanted_copies}",
        "Nodes": ", ".join(sorted(n.hostname + ("" if n.up else " (down)") for n in nodes)),
        "Services": ", ".join(image.services),
        "Platforms": ", ".join(image.platforms),
    }


@click.command(epilog=example("swarmlet image rm app:1"))
@click.argument("images", nargs=-1, required=True, metavar="IMAGE...", type=ObjectNameType("image"))
@pass_app
def rm(app: App, images: tuple[str, ...]) -> None:
    """Remove tags from the cluster's store. Removing an image's last tag removes the image.

    If a service runs the image or can roll back to it, only the tag is removed.
    """

    def remove(name: str) -> None:
        answer = ask(app.client, REMOVE_IMAGE, name=name)
        app.out(name)
        if services := answer.kept_for:
            app.note(f"the tag is removed; the image stays for {', '.join(services)}")

    for_each_name(app, images, remove)


@click.command(epilog=example("swarmlet image login"))
@click.option("--show", is_flag=True, help="Print address, user and password, for other tools.")
@pass_app
def login(app: App, *, show: bool) -> None:
    """Log docker in to the store on this node, and print the address for docker push."""
    engine = EngineCli(app)
    store = engine.login
    if show:
        app.out(f"{store.address} {store.username} {store.password}")
        return
    if not engine.is_on_node:
        raise UsageError(
            "only programs on a node can reach its store",
            advice="use swarmlet image push from here",
        )
    plain = ["--tls-verify=false"] if engine.program == "podman" else []
    words = ("login", *plain, "--username", store.username, "--password-stdin", store.address)
    engine.run(*words, stdin=store.password.encode())
    app.out(store.address)
