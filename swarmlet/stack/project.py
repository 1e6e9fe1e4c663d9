"""Loads a stack's files, and the files that they refer to, into one tree with absolute paths.

Each file's variables are expanded separately. Its services are merged over the services that they
extend, and the file over its includes; later files override earlier ones. The result refers to no
other file, except for the data of secrets and configs.
"""

import posixpath
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.model.quantities import quote_input
from swarmlet.stack import variables
from swarmlet.stack.extensions import warn_of_ignored_extensions
from swarmlet.stack.interpolation import PROJECT_NAME, interpolate
from swarmlet.stack.load import MAX_NODES, Locator, YamlNode, display_name, folder_of, load_file
from swarmlet.stack.merge import merge_documents, merge_trees
from swarmlet.stack.problems import (
    Diagnostic,
    Diagnostics,
    SourceFile,
    SourceLocation,
    StackError,
    did_you_mean,
)
from swarmlet.stack.variables import Environment

# --- project ------------------------------------------------------------------------------------

#: Maximum files of one stack, includes among them.
MAX_FILES: Final = 100

#: Maximum values in all files of a stack, before they are merged.
MAX_READ: Final = 2 * MAX_NODES

#: So many characters of a text count as one more value: aliases can repeat a long text.
_CHARACTERS: Final = 256
_TOO_LARGE: Final = (
    f"more than {MAX_NODES} values, with all that aliases, extends and other files add; "
    f"{_CHARACTERS} characters of a text count as one"
)

#: The name of a profile that stands for all.
EVERY: Final = "*"


class Project(NamedTuple):
    """A loaded stack: its merged tree, its errors and warnings, and its variables.

    ``as_written`` is the tree with the services of all profiles, and with relative paths.
    ``path_warnings`` are those of the warnings that say that such a path is not copied.
    """

    root: YamlNode
    findings: Diagnostics
    variables: Environment
    folder: str = "/"
    as_written: YamlNode | None = None
    path_warnings: Sequence[Diagnostic] = ()
    locate: Locator = str
    #: The tree of each file that was asked for, before they were merged.
    files: Mapping[str, YamlNode] = {}
    env_files: Sequence[str] = ()
    #: The variables of the included files that have their own, by the files' names.
    file_variables: Mapping[str, Environment] = {}


def load_project(  # noqa: PLR0913 - options by keyword
    files: Sequence[str],
    outer: Environment,
    *,
    name: str = "",
    env_files: Sequence[str] = (),
    profiles: Collection[str] = (),
    folder: str = "",
    locate: Locator = str,
    includes_pass_variables: bool = False,
) -> Project:
    """Load a stack. Paths are relative to ``folder``, by default that of its first file.

    ``outer`` is the process environment. It overrides ``env_files``, by default ``.env`` in that
    folder. The stack's ``name`` is a variable, too. Raises StackError if a file cannot be read.
    With ``includes_pass_variables``, ``environment: [NAME]`` in an included file finds that file's
    own variables too, as in Compose.
    """
    findings = Diagnostics()
    folder = folder or folder_of(files[0])
    env_files = [variables.locate_env_file(file, folder, findings) for file in env_files]
    environ = variables.load_environment(folder, env_files, outer, findings, locate)
    is_name_implied = bool(name) and PROJECT_NAME not in environ
    if is_name_implied:
        environ[PROJECT_NAME] = name
    loader = _ProjectLoader(
        findings,
        locate,
        is_name_implied=is_name_implied,
        includes_pass_variables=includes_pass_variables,
    )
    trees = loader.load_each(files, folder, environ)
    root = merge_trees(trees)
    as_written = root
    services = root.fields.get("services")
    if services is not None:
        active_profiles = {*profiles, *environ.get("COMPOSE_PROFILES", "").split(",")}
        enabled = _enabled_services(services, active_profiles)
        if services.fields and not enabled.fields:
            _report_no_services(root, services, findings)
            enabled.bad = True
        _warn_of_unknown_profiles(root, profiles, findings)
        resolved = variables.inline_env_files(enabled, environ, findings, locate)
        root = root.with_value({**root.fields, "services": resolved})
    if _size(root, {}) > MAX_NODES:
        raise StackError([*findings.problems, Diagnostic(root.mark, "", _TOO_LARGE)])
    of_paths = Diagnostics()
    root = resolve_paths(root, of_paths)
    findings.warnings.extend(of_paths.warnings)
    by_file = dict(zip(files, trees, strict=True))
    return Project(
        root,
        findings,
        environ,
        folder,
        as_written,
        of_paths.warnings,
        locate,
        by_file,
        env_files,
        loader.file_variables,
    )


def load_tree(
    files: Sequence[str], folder: str, environ: Environment, *, interpolates: bool = True
) -> YamlNode:
    """Merge a stack's files, with the services of all profiles. Raises StackError.

    Only a file that cannot be read is an error: the tree is not checked.
    """
    loader = _ProjectLoader(Diagnostics(), is_name_implied=False, interpolates=interpolates)
    return loader.load_files(files, folder, environ)


def _enabled_services(services: YamlNode, profiles: Collection[str]) -> YamlNode:
    """The services that have no profile or an active one; active ``profiles`` keys are removed."""
    if not isinstance(services.value, dict):
        return services

    fields = {}
    for name, service in services.fields.items():
        service_profiles = {p.text for p in service.fields.get("profiles", service).items}
        if service_profiles <= {""}:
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
    names = {name for s in services.fields.values() for name in string_list(s.fields["profiles"])}
    profile_list = ", ".join(sorted(names))
    message = f"every service has a profile ({profile_list}), and none of them is chosen"
    hint = f"--profile {min(names)} takes its services"
    findings.report(root.keys.get("services", services.mark), "services", f"{message}; {hint}")


def _size(node: YamlNode, cache: dict[int, int]) -> int:
    """The number of values in a tree, with aliases expanded."""
    if id(node) not in cache:
        inner = (*node.items, *node.fields.values())
        own = 1 + len(node.text) // _CHARACTERS
        cache[id(node)] = own + sum(_size(child, cache) for child in inner)
    return cache[id(node)]


def string_list(node: YamlNode | None) -> list[str]:
    """The non-empty strings of a list node, or of a single scalar."""
    if node is None:
        return []
    return [child.text for child in (node.items or [node]) if child.text and not child.empty]


class _ProjectLoader:
    def __init__(
        self,
        findings: Diagnostics,
        locate: Locator = str,
        *,
        is_name_implied: bool,
        includes_pass_variables: bool = False,
        interpolates: bool = True,
    ) -> None:
        self._includes_pass_variables = includes_pass_variables
        self._locate = locate
        self._findings = findings
        self._is_name_implied = is_name_implied
        self._interpolates = interpolates
        self.file_variables: dict[str, Environment] = {}
        self._count = 0
        self._values = 0
        #: Files that are being read, the outermost first.
        self._open: list[Path] = []

    def load_files(self, files: Sequence[str], folder: str, environ: Environment) -> YamlNode:
        return merge_trees(self.load_each(files, folder, environ))

    def load_each(self, files: Sequence[str], folder: str, environ: Environment) -> list[YamlNode]:
        """Load files. Raises StackError with all problems if one cannot be read."""
        problems: list[Diagnostic] = []
        roots = []
        for file in files:
            try:
                roots.append(self._file(file, folder, environ))
            except StackError as error:
                problems += error.problems
        if problems:
            raise StackError([*self._findings.problems, *problems])
        return roots

    def _file(self, file: str, folder: str, environ: Environment) -> YamlNode:
        """Load one file, resolve its ``extends``, and merge it over its includes."""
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
        """Load the services of a file that ``extends`` names."""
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
        roots = load_file(file, folder, self._findings, self._locate)
        for root in roots:
            warn_of_ignored_extensions(root, self._findings)
            if self._includes_pass_variables and self._open:
                self.file_variables[root.mark.source.name] = environ
        if self._count > 1:  # one alone is within its limit
            self._values += sum(_size(root, {}) for root in roots)
        if not self._interpolates:
            return merge_documents(roots)
        return merge_documents(
            [
                interpolate(root, environ, self._findings, is_name_implied=self._is_name_implied)
                for root in roots
            ]
        )

    def _load_includes(self, root: YamlNode, environ: Environment) -> list[YamlNode]:
        includes = root.fields.get("include")
        trees = []
        for i, entry in enumerate(includes.items if includes else ()):
            if entry.blank:
                continue
            try:
                trees.append(self._include(entry, environ))
            except ValueError as exc:
                self._findings.report(entry.mark, f"include[{i}]", str(exc))
            except StackError as error:
                self._findings.adopt(error, entry.mark, f"include[{i}]")
        return trees

    def _include(self, entry: YamlNode, environ: Environment) -> YamlNode:
        """Load one item of ``include:``. Raises ValueError, StackError."""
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
            str(folder / directory_node.text)
            if directory_node and not directory_node.blank
            else folder_of(files[0])
        )
        env_files = [str(folder / text) for text in string_list(entry.fields.get("env_file"))]
        own = variables.load_environment(
            project_dir, env_files, environ, self._findings, self._locate
        )
        tree = self.load_files(files, project_dir, own)
        return _with_passed_variables(tree, own) if self._includes_pass_variables else tree


def _with_passed_variables(root: YamlNode, environ: Environment) -> YamlNode:
    """Give the bare names in each service's ``environment`` their values."""
    if "services" not in root.fields:
        return root
    services = dict(root.fields["services"].fields)
    for name, service in services.items():
        if "environment" in service.fields:
            filled = variables.inherit_values(service.fields["environment"], environ)
            services[name] = service.with_value({**service.fields, "environment": filled})
    return root.with_value({**root.fields, "services": _with(root.fields["services"], services)})


# --- extends ------------------------------------------------------------------------------------
# A service with ``extends`` is merged over the service that it names, in any file.

#: A file and the name of one of its services.
ServiceKey = tuple[str, str]


class ExtendsResolver:
    """Resolves ``extends``, and caches the services of each file involved.

    ``services_of`` loads the services of a file by its path, and raises StackError.
    """

    def __init__(self, findings: Diagnostics, services_of: Callable[[str], YamlNode]) -> None:
        self._findings = findings
        self._services_of = services_of
        self._files: dict[str, YamlNode] = {}
        self._resolved: dict[ServiceKey, YamlNode] = {}
        #: The number of values in the merged services, and the cache for counting them.
        self._values = 0
        self._sizes: dict[int, int] = {}

    def resolve(self, file: str, services: YamlNode, included: Mapping[str, YamlNode]) -> YamlNode:
        """A file's services with ``extends`` resolved. They may extend ``included`` services."""
        if not any("extends" in service.fields for service in services.fields.values()):
            return services
        self._files[file] = services.with_value({**included, **services.fields})
        resolved = {name: self._service(file, name) for name in services.fields}
        return services.with_value(resolved)

    def _service(self, file: str, name: str) -> YamlNode:
        """Resolve one service: follow its chain of ``extends``, then merge from the base up."""
        key: ServiceKey | None = (file, name)
        chain: dict[ServiceKey, ServiceKey | None] = {}
        while key is not None and key not in self._resolved:
            chain[key] = None
            base = chain[key] = self._find_base(key, chain)
            key = base
        for link, base in reversed(chain.items()):
            node = self._files[link[0]].fields[link[1]]
            # Without a base, ``extends`` stays: it suppresses errors about missing keys.
            self._resolved[link] = (
                node if base is None else self._extend(self._resolved[base], node)
            )
        return self._resolved[file, name]

    def _extend(self, base: YamlNode, node: YamlNode) -> YamlNode:
        """Merge a service over its base. Raises StackError if the stack grows too large."""
        fields = {key: child for key, child in node.fields.items() if key != "extends"}
        extended = merge_trees([base, YamlNode(node.mark, fields, keys=node.keys)])
        self._values += _size(extended, self._sizes)
        if self._values > MAX_READ:
            raise StackError([Diagnostic(node.mark, "", _TOO_LARGE)])
        return extended

    def _find_base(self, key: ServiceKey, chain: Collection[ServiceKey]) -> ServiceKey | None:
        """Find the service that a service ``extends``; None if there is none or it is invalid."""
        file, name = key
        extends = self._files[file].fields[name].fields.get("extends")
        if extends is None or extends.value == "":
            return None
        path = f"services.{name}.extends"
        try:
            return self._base_key(file, extends, chain)
        except ValueError as exc:
            self._findings.report(extends.mark, path, str(exc))
        except StackError as error:
            self._findings.adopt(error, extends.mark, path)
        return None

    def _base_key(self, file: str, extends: YamlNode, chain: Collection[ServiceKey]) -> ServiceKey:
        """The service that ``extends`` names. Raises ValueError, StackError."""
        service_name = extends.fields.get("service") if extends.fields else extends
        if service_name is None or not service_name.text:
            raise ValueError("the name of a service, or service: and file:, is wanted")
        other = extends.fields.get("file")
        if other is not None and other.text:
            file = str(Path(other.mark.source.folder, other.text).resolve())
        if file not in self._files:
            self._files[file] = self._services_of(file)
        if service_name.text not in self._files[file].fields:
            hint = self._findings.hint(service_name.text, self._files[file].fields)
            raise ValueError(f"there is no service {service_name.text} in {Path(file).name}{hint}")
        if (file, service_name.text) in chain:
            raise ValueError(f"the service {service_name.text} extends itself")
        return file, service_name.text


# --- paths --------------------------------------------------------------------------------------
# Each relative path is resolved against the folder of the file that contains it.

#: Prefixes of a mount source that is a relative path.
_RELATIVE: Final = (".", "~")


def resolve_paths(root: YamlNode, findings: Diagnostics) -> YamlNode:
    """The tree with absolute paths for bind mounts, and for the data of secrets and configs."""
    fields = dict(root.fields)
    for key in ("secrets", "configs"):
        if key in fields:
            files = {name: _file(entry) for name, entry in fields[key].fields.items()}
            fields[key] = _with(fields[key], files)
    if "volumes" in fields:
        volumes = {
            name: _device(volume, f"volumes.{name}.driver_opts.device", findings)
            for name, volume in fields["volumes"].fields.items()
        }
        fields["volumes"] = _with(fields["volumes"], volumes)
    if "services" in fields:
        services = {
            name: _mounts(service, f"services.{name}.volumes", findings)
            for name, service in fields["services"].fields.items()
        }
        fields["services"] = _with(fields["services"], services)
    return root.with_value(fields)


def _with(node: YamlNode, fields: dict[str, YamlNode]) -> YamlNode:
    return node.with_value(fields) if isinstance(node.value, dict) else node


def _file(entry: YamlNode) -> YamlNode:
    """Make the ``file`` of a secret or config absolute, or the ``path`` that it packs."""
    if pack := entry.fields.get("pack"):
        if _text(pack, "path"):
            pack = pack.with_value({**pack.fields, "path": _rebase(pack.fields["path"])})
        entry = entry.with_value({**entry.fields, "pack": pack})
    if "file" not in entry.fields or not entry.fields["file"].text:
        return entry
    return entry.with_value({**entry.fields, "file": _rebase(entry.fields["file"])})


def _rebase(node: YamlNode) -> YamlNode:
    path = absolute_path(node.text, node.mark.source.folder)
    return YamlNode(node.mark, path, path)


def absolute_path(path: str, folder: str) -> str:
    return posixpath.normpath(posixpath.join(folder, posixpath.expanduser(path)))


def _mounts(service: YamlNode, path: str, findings: Diagnostics) -> YamlNode:
    mounts = service.fields.get("volumes")
    if mounts is None or not isinstance(mounts.value, list):
        return service
    items = [_mount(mount, f"{path}[{i}]", findings) for i, mount in enumerate(mounts.value)]
    return service.with_value({**service.fields, "volumes": mounts.with_value(items)})


def _mount(mount: YamlNode, path: str, findings: Diagnostics) -> YamlNode:
    """Make the source of a bind mount in ``volumes:`` absolute, in the short or the long form."""
    source = mount.fields.get("source", mount)
    if mount is not source and _text(mount, "type") == "bind":
        relative = source.text != "" and not source.text.startswith("/")
    else:
        relative = source.text.startswith(_RELATIVE) and (mount is not source or ":" in mount.text)
    if not relative:
        return mount
    written, colon, rest = source.text.partition(":") if mount is source else (source.text, "", "")
    resolved = _resolve_host_path(source, written, path, findings, colon + rest)
    return resolved if mount is source else mount.with_value({**mount.fields, "source": resolved})


def _resolve_host_path(
    node: YamlNode, written: str, path: str, findings: Diagnostics, rest: str = ""
) -> YamlNode:
    """Make a bind mount's host path absolute, and warn that it is not copied to the nodes."""
    full_path = absolute_path(written, node.mark.source.folder)
    message = f"each node has its own {full_path}: nothing is copied there from here"
    findings.warn(node.mark, path, message)
    return YamlNode(node.mark, full_path + rest, full_path + rest)


def _device(volume: YamlNode, path: str, findings: Diagnostics) -> YamlNode:
    """Make a volume's ``device`` absolute if the volume is a bind mount."""
    options = volume.fields.get("driver_opts", volume)
    device = options.fields.get("device")
    bound = "bind" in _text(options, "o").split(",") and _text(volume, "driver") in ("", "local")
    if device is None or not bound or not device.text or device.text.startswith("/"):
        return volume
    resolved = _resolve_host_path(device, device.text, path, findings)
    new_options = options.with_value({**options.fields, "device": resolved})
    return volume.with_value({**volume.fields, "driver_opts": new_options})


def _text(node: YamlNode, key: str) -> str:
    return node.fields[key].text if key in node.fields else ""
