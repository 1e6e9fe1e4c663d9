"""Turns a Compose file's mounts of local paths into volumes, and archives in secrets."""

import posixpath
from collections.abc import Iterator
from typing import Final

import msgspec

from swarmlet.model.naming import AS_COMPOSE_LABEL, PATH_MEMORY
from swarmlet.model.paths import name_some
from swarmlet.stack.compose.facts import ComposeFacts, Rewriting
from swarmlet.stack.compose.mount_items import (
    MountItem,
    clean_path,
    mounts_of,
    path_of,
    volume_item,
    with_entries,
    with_items,
)
from swarmlet.stack.compose.nodes import (
    NodeValue,
    map_entries,
    node_at,
    node_of,
    with_key,
    without_keys,
)
from swarmlet.stack.compose.paths import Decided, Found, Keeping, PathPlan, volume_key, volume_name
from swarmlet.stack.load import YamlNode

_HEADINGS: Final = {
    Keeping.READ: "sent, read-only",
    Keeping.SENT: "sent into volumes, where a service's changes are never overwritten",
    Keeping.DATA: "data in volumes of the cluster, not on this machine",
    Keeping.NODE: "left on the nodes, where the stack has its data",
}


class _NoFilesError(ValueError):
    """A mount lacks its files. That harms only a service that is to get this mount."""


def rewrite_local_mounts(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    facts = rewriting.facts
    plan = plan_paths(root, facts)
    if not (facts.paths.mounted or facts.paths.postponed):
        return root
    rewriter = _MountRewriter(root, rewriting, plan)
    root = map_entries(root, "services", rewriter.service)
    if rewriter.replaced:
        kept = without_keys(node_at(root, "volumes"), *rewriter.replaced)
        root = with_key(root, ["volumes"], kept)
    root = with_entries(root, "volumes", rewriter.volumes)
    root = with_entries(root, "secrets", rewriter.secrets)
    rewriting.decisions.extend([*_new_decisions(plan, facts), *rewriter.remarks()])
    if not plan.records:
        return root
    memory = msgspec.json.encode(plan.records).decode()
    return with_key(root, ["configs", PATH_MEMORY], {"content": memory})


def plan_paths(root: YamlNode, facts: ComposeFacts) -> PathPlan:
    return PathPlan(facts.stack, facts.paths, facts.volumes, _folders_on_nodes(root, facts))


def deployed_version(facts: ComposeFacts, key: str) -> NodeValue:
    """An ``external`` declaration of the version of a secret that is deployed now, if any."""
    names = facts.deployed_secrets.get(f"{facts.stack}_{key}")
    return {"external": True, "name": min(names)} if names else None


def _folders_on_nodes(root: YamlNode, facts: ComposeFacts) -> dict[str, str]:
    """Map each path to the node's folder that a service wrote to before ``--as-compose``."""
    folders = {}
    for name, service in node_at(root, "services").fields.items():
        spec = facts.deployed.get(name)
        if spec is None or AS_COMPOSE_LABEL in spec.labels or name in facts.never_started:
            continue
        paths = {mount.target: path_of(mount, root) for mount in mounts_of(service)}
        for old in spec.task_template.container.mounts:
            driver = old.volume_options.driver_config if old.volume_options else None
            source = driver.options.get("device") if driver else None
            if old.type == "bind":
                source = old.source
            if source and not old.read_only:
                folders[paths.get(clean_path(old.target), "")] = source
    return folders


def _new_decisions(plan: PathPlan, facts: ComposeFacts) -> list[str]:
    names: dict[Keeping, list[str]] = {keeping: [] for keeping in Keeping}
    for name, record in plan.records.items():
        earlier = facts.paths.remembered.get(name)
        if earlier and earlier.keeping is record.keeping:
            continue
        if record.keeping is Keeping.DATA:
            # After the rename of a project, nothing else says that its data has not followed.
            state = "" if plan.has_volume(name) else ", starts empty"
            names[record.keeping].append(f"{name} ({volume_name(facts.stack, name)}{state})")
        else:
            names[record.keeping].append(name)
    return [f"{_HEADINGS[keeping]}: {', '.join(new)}" for keeping, new in names.items() if new]


class _MountRewriter:
    """Rewrites services, and collects the declarations that their new mounts need."""

    def __init__(self, root: YamlNode, rewriting: Rewriting, plan: PathPlan) -> None:
        self._root = root
        self._facts = rewriting.facts
        self._paths = rewriting.facts.paths
        self._findings = rewriting.findings
        self._plan = plan
        self.volumes: dict[str, YamlNode] = {}
        self.secrets: dict[str, YamlNode] = {}
        #: The keys of volumes that were only names for paths.
        self.replaced: set[str] = set()
        #: The names of the paths that :meth:`remarks` speaks of.
        self.missing: set[str] = set()
        self.kept: set[str] = set()
        self._dropped: dict[str, tuple[str, ...]] = {}

    def service(self, name: str, service: YamlNode) -> YamlNode:
        mounts = mounts_of(service)
        own_targets = {mount.target for mount in mounts}
        items: list[YamlNode] = []
        secrets = [*node_at(service, "secrets").items]
        for index, mount in enumerate(mounts):
            path = path_of(mount, self._root)
            if path not in self._paths.mounted and path not in self._paths.postponed:
                items.append(mount.node)
                continue
            if mount.type == "volume":
                self.replaced.add(mount.source)
            if path in self._paths.postponed:
                continue
            where = f"services.{name}.volumes[{index}]"
            if dropped := self._plan.dropped_files(path):
                self._dropped[self._paths.mounted[path].name] = dropped
            self._refuse_if_volume_is_unknown(mount, path, where)
            targets = {mount.target: path}
            # Under Compose, whoever mounts a folder also sees the data that others keep in it.
            for inner in self._plan.inside(path):
                target = posixpath.join(mount.target, posixpath.relpath(inner.path, path))
                if target not in own_targets:
                    targets[target] = inner.path
            own_targets.update(targets)
            for target, part in targets.items():
                try:
                    items += self._items(mount, part, target)
                    secrets += self._references(mount, part, target)
                except _NoFilesError as error:
                    if name not in self._facts.untouched:
                        self._findings.report(mount.node.mark, where, str(error))
                except ValueError as error:
                    self._findings.report(mount.node.mark, where, str(error))
        return with_items(with_items(service, "volumes", items), "secrets", secrets)

    def _refuse_if_volume_is_unknown(self, mount: MountItem, path: str, where: str) -> None:
        """Report an error if a node that does not answer may have a volume for this path.

        Otherwise local files could be mixed into a database on that node.
        """
        silent = self._facts.silent_nodes
        if silent and not mount.is_read_only and self._plan.assumes_no_volume(path):
            name = self._paths.mounted[path].name
            message = (
                f"node {min(silent)} does not say whether it has data for {name}; "
                f"try again later, or add --send {name} or --no-send {name}"
            )
            self._findings.report(mount.node.mark, where, message)

    def _items(self, mount: MountItem, path: str, target: str) -> list[YamlNode]:
        """Build the ``volumes:`` entry for a mounted path, if it needs one. Raises ValueError."""
        holder = self._plan.holder(path)
        if holder is None:
            return []
        subpath = holder.subpath_of(path)
        # A part is kept like the whole. The option that says the same only confirms the mount.
        is_contradicted = (
            path in self._paths.send and holder.record.keeping is not Keeping.SENT
        ) or (path in self._paths.no_send and holder.record.keeping is not Keeping.DATA)
        if subpath and is_contradicted:
            raise ValueError(f"it is a part of {holder.name}; give that to --send or --no-send")
        if holder.record.keeping is Keeping.NODE:
            source = clean_path(posixpath.join(holder.record.source, subpath))
            bind = {"type": "bind", "source": source, "target": target}
            return [node_of({**bind, "read_only": mount.is_read_only}, mount.node.mark)]
        if holder.record.is_file:
            subpath = posixpath.basename(holder.path)
        key = volume_key(self._facts.stack, holder.name)
        self.volumes.setdefault(key, node_of({}, mount.node.mark))
        nocopy = not _starts_from_image(mount, holder)
        return [volume_item(mount, key, target, subpath=subpath, nocopy=nocopy)]

    def _references(self, mount: MountItem, path: str, target: str) -> list[YamlNode]:
        """The item of ``secrets:`` that brings a path's files, if any. Raises ValueError."""
        if path not in self._paths.mounted:
            return []  # a volume of an earlier file
        key = volume_key(self._facts.stack, self._paths.mounted[path].name)
        declaration = self._archive(mount, path, deployed_version(self._facts, key))
        if declaration is None:
            return []
        self.secrets.setdefault(key, node_of(declaration, mount.node.mark))
        return [node_of({"source": key, "target": target, "unpack": True}, mount.node.mark)]

    def _archive(self, mount: MountItem, path: str, deployed: NodeValue) -> NodeValue:
        """The declaration of the secret with a path's files; None if nothing is sent."""
        holder = self._plan.holder(path)
        if holder is None:
            return self._archive_to_read(mount, path, deployed)
        if holder.record.keeping is Keeping.SENT:
            return self._archive_to_place(path, holder, deployed)
        if holder.record.keeping is Keeping.DATA and not _starts_from_image(mount, holder):
            return self._archive_of_data(path, holder, deployed)
        return None

    def _archive_to_read(self, mount: MountItem, path: str, deployed: NodeValue) -> NodeValue:
        local = self._paths.mounted[path]
        name, found = local.name, local.found
        if self._plan.lacks_files(path, found):
            if deployed is None:
                raise _NoFilesError(_lost(name))
            self.kept.add(name)
            return deployed
        if (
            found is Found.MISSING
            and node_at(mount.node, "bind", "create_host_path").value is False
        ):
            raise _NoFilesError(f"{name} is missing; create it")
        if found is Found.MISSING and deployed is None and not self._plan.inside(path):
            self.missing.add(name)
        return self._packed(path)

    def _archive_to_place(self, path: str, holder: Decided, deployed: NodeValue) -> NodeValue:
        local = self._paths.mounted[path]
        name, found = local.name, local.found
        whole = self._paths.mounted.get(holder.path, local)
        if self._plan.lacks_files(holder.path, whole.found):
            if deployed is None and not self._plan.has_volume(holder.name):
                raise _NoFilesError(_lost(holder.name))
            if holder.path not in self._paths.withheld:
                self.kept.add(whole.name)
            return deployed
        if found is Found.MISSING and path != holder.path:
            if deployed is not None:
                # The outer folder's files would take it out of the volume.
                raise ValueError(f"{name} is missing, but services have it now; create it")
            return None
        return self._packed(path)

    def _archive_of_data(self, path: str, holder: Decided, deployed: NodeValue) -> NodeValue:
        """The declaration of the archive to send for a data folder; None if it needs none.

        An empty data folder is sent once, since its owner and mode decide who may write.
        """
        local = self._paths.mounted[path]
        name, found = local.name, local.found
        # Another archive would restart the services, for a change that is not sent.
        if deployed is not None or found.has_files or self._plan.has_volume(holder.name):
            return deployed
        if found is Found.MISSING and name != holder.name:
            return None
        return self._packed(path)

    def _packed(self, path: str) -> NodeValue:
        pack: dict[str, NodeValue] = {"path": path}
        if inside := self._plan.inside(path):
            pack["without"] = [
                posixpath.relpath(inner.path, path) + ("" if inner.record.is_file else "/")
                for inner in inside
            ]
        return {"pack": pack}

    def remarks(self) -> Iterator[str]:
        """Yield lines about mounted paths that are missing here, and what services get instead."""
        if self.missing:
            yield f"missing, so services get an empty folder: {', '.join(sorted(self.missing))}"
        # That may be meant. But another checkout also lacks what Git ignores, such as keys.
        for name, files in self._dropped.items():
            yield f"no longer in {name}, so services lose them: {name_some(files)}"
        if self.kept:
            yield f"not here, so services keep the files they have: {', '.join(sorted(self.kept))}"


def _starts_from_image(mount: MountItem, holder: Decided) -> bool:
    """Whether an empty data folder gets the image's files, as it does if mounted as a volume."""
    is_copied = mount.type == "volume" and not node_at(mount.node, "volume", "nocopy").value
    return is_copied and holder.record.keeping is Keeping.DATA


def _lost(name: str) -> str:
    return (
        f"{name} has no files here, and the cluster no longer has those that were sent; "
        f"put them back, or add --send {name} for an empty folder"
    )
