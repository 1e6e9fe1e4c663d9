"""``compose run -v``: mounts extra volumes, or local paths that are copied in and back."""

import os
import posixpath
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.archives import file_errors
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue, UnsupportedCommand, parse_option
from swarmlet.cli.stacks.compose_facts import gather_facts
from swarmlet.cli.stacks.config import read_project
from swarmlet.cli.task.loans import Loan
from swarmlet.model import capabilities
from swarmlet.model.access.viewer_socket import DOCKER_SOCKETS
from swarmlet.model.one_offs import LentPath
from swarmlet.model.secret_files import files_of
from swarmlet.model.specs import ContainerSpec, Mount, ServiceSpec
from swarmlet.model.system_paths import is_within
from swarmlet.model.volumes.labels import is_managed, is_opted_out
from swarmlet.stack.compose.mount_items import clean_path
from swarmlet.stack.compose.paths import Keeping
from swarmlet.stack.project import absolute_path
from swarmlet.stack.spec_parts import parse_short_mount


def parse_mounts(app: App, texts: Sequence[str]) -> list[Mount]:
    """Read the values of ``-v``. Raises SwarmletError."""
    mounts = [parse_option("--volume", _parse_mount, text) for text in texts]
    if any(map(_is_lent, mounts)) and manager_lacks(app, capabilities.LENT_PATHS):
        raise UnsupportedCommand(
            "the manager runs an older release of swarmlet, which cannot lend a path to a one-off",
            advice="swarmlet upgrade; or use stdin and stdout, as in "
            "swarmlet compose run -T SERVICE tar -cz /data > data.tgz",
        )
    return mounts


def _parse_mount(text: str) -> Mount:
    fields = parse_short_mount(text)
    target = clean_path(fields["target"])
    if not target.startswith("/") or target == "/":
        raise ValueError(f"the path in the container must be below /, unlike {fields['target']}")
    return Mount(
        type="bind" if fields["type"] == "bind" else "volume",
        source=fields.get("source", ""),
        target=target,
        read_only=fields.get("readonly") == "true",
    )


def _is_lent(mount: Mount) -> bool:
    return mount.type == "bind" and mount.source not in DOCKER_SOCKETS


def with_mounts(
    app: App, project: ComposeProject, spec: ServiceSpec, asked: Sequence[Mount]
) -> tuple[ContainerSpec, list[Loan]]:
    """Add the ``asked`` mounts to a container spec; also return the local paths to copy in.

    Raises SwarmletError.
    """
    container = spec.task_template.container
    targets = {mount.target for mount in asked}
    kept = [mount for mount in container.mounts if clean_path(mount.target) not in targets]
    added = [_in_cluster(project, spec, mount) for mount in asked if not _is_lent(mount)]
    secrets = [each for each in container.secrets if not (each.file and each.file.name in targets)]
    container = replace(container, mounts=(*kept, *added), secrets=tuple(secrets))
    lent = list(filter(_is_lent, asked))
    if not lent:
        return container, []
    own = [clean_path(mount.target) for mount in container.mounts]
    own += (file.path for file in files_of(container))
    keepings = _keepings(app, project)
    loans = []
    for mount in lent:
        source = _local_source(mount)
        unsent = _data_below(app, source, keepings)
        is_folder = not source.is_file()
        if is_folder:
            with file_errors("create", source):
                source.mkdir(parents=True, exist_ok=True)
        else:
            _require_outside(mount, own)
        others = {*own, *targets} - {mount.target}
        inner = (posixpath.relpath(p, mount.target) for p in others if is_within(p, mount.target))
        path = LentPath(mount.target, is_folder=is_folder, is_returned=not mount.read_only)
        loans.append(
            Loan(source, path, app.warn, unsent=unsent, covered=[source / p for p in inner])
        )
    return container, loans


def _in_cluster(project: ComposeProject, own: ServiceSpec, asked: Mount) -> Mount:
    """Turn a requested volume into the cluster's mount of it.

    It must be a volume that leads the one-off to its node, since any other would be empty.
    """
    if asked.type == "bind" or not asked.source:
        return asked
    deployed = (each.details.spec for each in project.deployed.values())
    followed = () if is_opted_out(own.labels) else filter(is_managed, deployed)
    containers = (spec.task_template.container for spec in (*followed, own))
    known: dict[str, Mount] = {
        mount.source: mount for container in containers for mount in container.mounts
    }
    mount = known.get(f"{project.name}_{asked.source}") or known.get(asked.source)
    if mount is None:
        raise UnsupportedCommand(
            f"the cluster keeps no volume {asked.source} for a service of {project.name}",
            advice="add it to the service in compose.swarmlet.yml; after down, "
            "swarmlet compose create brings the services back without starting them",
        )
    whole = mount.volume_options and replace(mount.volume_options, subpath="")
    return replace(mount, target=asked.target, read_only=asked.read_only, volume_options=whole)


def _local_source(mount: Mount) -> Path:
    source = Path(os.path.realpath(absolute_path(mount.source, str(Path.cwd()))))
    is_special = source.exists() and not (source.is_file() or source.is_dir())
    if is_special or str(source) in {"/", "/dev", "/proc", "/sys"}:
        raise BadValue(
            f"--volume: {mount.source} cannot be copied to the one-off's node",
            advice="for that path of the node, add the mount in compose.swarmlet.yml",
        )
    return source


def _require_outside(mount: Mount, others: Sequence[str]) -> None:
    """Refuse to copy a single local file to a path inside another mount of the one-off.

    The file is copied, so it would replace the service's own file in that volume for good.
    """
    if outer := next((other for other in others if is_within(mount.target, other)), None):
        raise UnsupportedCommand(
            f"the file {mount.source} cannot be lent inside the mount {outer}",
            advice=f"give it a path outside of {outer}, or lend its folder",
        )


def _keepings(app: App, project: ComposeProject) -> dict[Path, Keeping]:
    """Where the cluster keeps each local path that the project's files mount."""
    files = read_project(project.sources(), project.name)
    paths = gather_facts(app, files, project.name, project.existing).paths
    return {
        Path(os.path.realpath(paths.path_named(name))): record.keeping
        for name, record in paths.remembered.items()
    }


def _data_below(app: App, source: Path, keepings: dict[Path, Keeping]) -> list[Path]:
    """The data folders inside a path given with ``-v``, which are left out with a warning.

    Their data is in the cluster, so a backup of them would be empty.
    """
    below = []
    for path, keeping in keepings.items():
        is_around = source.is_relative_to(path)
        if keeping is Keeping.READ or not (is_around or path.is_relative_to(source)):
            continue
        if keeping is Keeping.SENT:
            app.warn(f"--volume has this machine's {path}, without what services have written")
        elif is_around:
            raise UnsupportedCommand(
                f"the data of {path} is in the cluster, and not on this machine",
                advice="write -v VOLUME:PATH; swarmlet compose volumes lists their names",
            )
        else:
            app.warn(f"--volume leaves out {path}, whose data is in the cluster")
            below.append(path)
    return below
