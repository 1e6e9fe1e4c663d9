"""A stack's files, and all that they refer to, as one tree.

Each file has its variables filled in by itself, its services are laid over those that they extend,
and the whole over the files that it includes; later files are laid over earlier ones. What is left
refers to no other file, but for the data of secrets and configs.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.model.sizes import quote_input
from swarmlet.stack import variables
from swarmlet.stack.extends import ExtendsResolver
from swarmlet.stack.interpolation import interpolate
from swarmlet.stack.load import MAX_NODES, YamlNode, display_name, folder_of, load_file
from swarmlet.stack.merge import merge_documents, merge_trees
from swarmlet.stack.paths import resolve_paths
from swarmlet.stack.problems import (
    Diagnostic,
    Diagnostics,
    SourceFile,
    SourceLocation,
    StackError,
    did_you_mean,
)

#: Files that one stack may be made of; a chain of includes has a few.
MAX_FILES: Final = 100

#: Values in all these files; some are laid over others.
MAX_READ: Final = 2 * MAX_NODES

#: What the specification calls the name of the stack.
PROJECT_NAME: Final = "COMPOSE_PROJECT_NAME"

#: The name of a profile that stands for all.
EVERY: Final = "*"

Environment = Mapping[str, str]


class Project(NamedTuple):
    """One tree, what was found while it was made, and the variables that it was made with."""

    root: YamlNode
    findings: Diagnostics
    variables: Environment


def load_project(
    files: Sequence[str],
    outer: Environment,
    *,
    name: str = "",
    env_files: Sequence[str] = (),
    profiles: Collection[str] = (),
) -> Project:
    """Read a stack. Paths are meant from the folder of its first file, as in Docker.

    ``outer`` is the environment; it counts before ``env_files``, which are ``.env`` in that folder
    unless given. The stack's ``name`` is a variable, too. Raises StackError when a file cannot be
    read at all.
    """
    findings = Diagnostics()
    folder = folder_of(files[0])
    env_files = [variables.locate_env_file(file, folder, findings) for file in env_files]
    environ = variables.load_environment(folder, env_files, outer, findings)
    if name:
        environ.setdefault(PROJECT_NAME, name)
    root = _ProjectLoader(findings).load_files(files, folder, environ)
    services = root.fields.get("services")
    if services is not None:
        active_profiles = {*profiles, *environ.get("COMPOSE_PROFILES", "").split(",")}
        enabled = _enabled_services(services, active_profiles)
        if services.fields and not enabled.fields:
            _report_no_services(root, services, findings)
            enabled.bad = True
        _warn_of_unknown_profiles(root, profiles, findings)
        resolved = variables.inline_env_files(enabled, environ, findings)
        root = root.with_value({**root.fields, "services": resolved})
    if _size(root, {}) > MAX_NODES:
        message = f"more than {MAX_NODES} values, with those of all files that it refers to"
        raise StackError([*findings.problems, Diagnostic(root.mark, "", message)])
    return Project(resolve_paths(root, findings), findings, environ)


def _enabled_services(services: YamlNode, profiles: Collection[str]) -> YamlNode:
    """Services without a profile, and those of these profiles: they are there whoever reads on."""
    if not isinstance(services.value, dict):
        return services

    fields = {}
    for name, service in services.fields.items():
        service_profiles = {
            profile.text for profile in service.fields.get("profiles", service).items
        }
        if not service_profiles:
            fields[name] = service
        elif EVERY in profiles or not service_profiles.isdisjoint(profiles):
            rest = {key: child for key, child in service.fields.items() if key != "profiles"}
            fields[name] = service.with_value(rest)
    return services.with_value(fields)


def _warn_of_unknown_profiles(
    root: YamlNode, profiles: Collection[str], findings: Diagnostics
) -> None:
    services = root.fields["services"].fields.values()
    declared = {
        name for service in services for name in string_list(service.fields.get("profiles"))
    }
    for name in sorted({*profiles} - declared - {EVERY, ""}):
        message = f"--profile {name} has no effect: no service has it{did_you_mean(name, declared)}"
        findings.warn(root.keys["services"], "services", message)


def _report_no_services(root: YamlNode, services: YamlNode, findings: Diagnostics) -> None:
    names = {
        profile.text for s in services.fields.values() for profile in s.fields["profiles"].items
    }
    profile_list = ", ".join(sorted(names))
    message = f"every service has a profile ({profile_list}), and none of them is chosen"
    hint = f"--profile {min(names)} takes its services"
    findings.report(root.keys.get("services", services.mark), "services", f"{message}; {hint}")


def _size(node: YamlNode, cache: dict[int, int]) -> int:
    """Values in a tree, aliases resolved."""
    if id(node) not in cache:
        inner = (*node.items, *node.fields.values())
        cache[id(node)] = 1 + sum(_size(child, cache) for child in inner)
    return cache[id(node)]


def string_list(node: YamlNode | None) -> list[str]:
    """A list of texts, or a single one."""
    if node is None:
        return []
    return [child.text for child in (node.items or [node]) if child.text]


class _ProjectLoader:
    """Reads files, each with what it refers to."""

    def __init__(self, findings: Diagnostics) -> None:
        self._findings = findings
        self._count = 0
        self._values = 0
        #: Files that are being read, the outermost first.
        self._open: list[Path] = []

    def load_files(self, files: Sequence[str], folder: str, environ: Environment) -> YamlNode:
        """The tree of several files. Raises StackError, if one cannot be read, with all."""
        problems: list[Diagnostic] = []
        roots = []
        for file in files:
            try:
                roots.append(self._file(file, folder, environ))
            except StackError as error:
                problems += error.problems
        if problems:
            raise StackError([*self._findings.problems, *problems])
        return merge_trees(roots)

    def _file(self, file: str, folder: str, environ: Environment) -> YamlNode:
        """A file with its services whole, laid over the files that it includes."""
        resolved_path = Path(file).resolve()
        root = self._read(file, folder, environ)
        self._open.append(resolved_path)
        try:
            included = self._load_includes(root, environ)
        finally:
            self._open.pop()
        fields = {
            key: child
            for key, child in root.fields.items()
            if key != "include" or child.value == []
        }
        if "services" in fields:
            others = merge_trees(included).fields.get("services") if included else None
            extender = ExtendsResolver(self._findings, partial(self._services, environ))
            fields["services"] = extender.resolve(
                str(resolved_path), fields["services"], others.fields if others else {}
            )
        own_tree = root.with_value(fields)
        return merge_trees([*included, own_tree]) if included else own_tree

    def _services(self, environ: Environment, file: str) -> YamlNode:
        """The services of a file that others extend."""
        root = self._read(file, "", environ)
        return root.fields.get("services", YamlNode(root.mark, {}))

    def _read(self, file: str, folder: str, environ: Environment) -> YamlNode:
        """One file with its variables filled in."""
        self._count += 1
        if self._count > MAX_FILES or self._values > MAX_READ:
            message = f"more than {MAX_FILES} files, or {MAX_READ} values in them, in one stack"
            raise StackError(
                [Diagnostic(SourceLocation(SourceFile(display_name(file))), "", message)]
            )
        roots = load_file(file, folder, self._findings)
        if self._count > 1:  # one alone is within its limit
            self._values += sum(_size(root, {}) for root in roots)
        return merge_documents([interpolate(root, environ, self._findings) for root in roots])

    def _load_includes(self, root: YamlNode, environ: Environment) -> list[YamlNode]:
        """The trees of the files that a file includes."""
        includes = root.fields.get("include")
        trees = []
        for i, entry in enumerate(includes.items if includes else ()):
            try:
                trees.append(self._include(entry, environ))
            except ValueError as exc:
                self._findings.report(entry.mark, f"include[{i}]", str(exc))
            except StackError as error:
                self._findings.adopt(error, entry.mark, f"include[{i}]")
        return trees

    def _include(self, entry: YamlNode, environ: Environment) -> YamlNode:
        """The tree of one entry. Raises ValueError, StackError."""
        folder = Path(entry.mark.source.folder)
        include_paths = string_list(entry.fields.get("path", entry))
        if url := next((text for text in include_paths if "://" in text), None):
            raise ValueError(f"a file of this machine is wanted, not {quote_input(url)}")
        files = [str(folder / text) for text in include_paths]
        if not files:
            raise ValueError("a file, or path: with one or more, is wanted")
        for file in files:
            if Path(file).resolve() in self._open:
                raise ValueError(f"{Path(file).name} includes itself")
        directory_node = entry.fields.get("project_directory")
        project_dir = (
            str(folder / directory_node.text) if directory_node is not None else folder_of(files[0])
        )
        env_files = [str(folder / text) for text in string_list(entry.fields.get("env_file"))]
        return self.load_files(
            files,
            project_dir,
            variables.load_environment(project_dir, env_files, environ, self._findings),
        )
