"""Converts the ``build:`` keys of services to arguments of ``docker build``. Pure."""

import posixpath
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Final

from swarmlet.model.images.store import ImageReference
from swarmlet.model.labels import Place
from swarmlet.model.naming import familiar_image_name
from swarmlet.model.quantities import parse_bool
from swarmlet.stack.labels import check_labels
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import did_you_mean
from swarmlet.stack.project import Project
from swarmlet.stack.reader import FieldReader, standard_fields

#: Keys and their options, by the form of their values.
_TEXTS: Final = {"target": "--target", "network": "--network", "shm_size": "--shm-size"}
_SWITCHES: Final = {"no_cache": "--no-cache", "pull": "--pull"}
_LISTS: Final = {
    "cache_from": "--cache-from",
    "cache_to": "--cache-to",
    "no_cache_filter": "--no-cache-filter",
}
_ATTESTATIONS: Final = ("provenance", "sbom")
_SCALARS: Final = (
    *("context", "dockerfile", "dockerfile_inline"),
    *(*_TEXTS, *_SWITCHES, *_ATTESTATIONS),
)
_PAIRS: Final = ("args", "labels", "additional_contexts")
_KEYS: Final = (*_SCALARS, *_LISTS, *_PAIRS, "platforms", "secrets", "ssh", "tags")

#: Keys of a build's secret. ``uid``, ``gid`` and ``mode`` have no effect, as in Compose.
_SECRET_KEYS: Final = ("source", "target", "uid", "gid", "mode")

_IMAGE_CONTEXT: Final = "docker-image://"
_UNKNOWN_PART: Final = re.compile(r"\$\{[^}]*\}|\$\w+")


@dataclass(frozen=True)
class ImageBuild:
    """The ``docker build`` command for one image: its arguments, and a Dockerfile on ``stdin``.

    ``tags`` are further names of the image; ``secrets`` are variables for the builder. The other
    fields repeat parts of the arguments. ``dockerfile`` is "" unless it is a file on this machine.
    """

    arguments: tuple[str, ...]
    stdin: str = ""
    tags: tuple[str, ...] = ()
    secrets: Mapping[str, str] = field(default_factory=dict[str, str], repr=False)
    dockerfile: str = field(default="", compare=False)
    target: str = field(default="", compare=False)
    args: Mapping[str, str] = field(default_factory=dict[str, str], compare=False)
    contexts: Mapping[str, str] = field(default_factory=dict[str, str], compare=False)

    @property
    def platforms(self) -> list[str]:
        """The platforms that the file asks for, such as ``linux/arm64``."""
        options = (option.partition("=") for option in self.arguments)
        return [p for name, _, text in options if name == "--platform" for p in text.split(",")]

    def for_platform(self, platform: str) -> "ImageBuild":
        return replace(self, arguments=(f"--platform={platform}", *self.arguments))

    def base_images(self, dockerfile: str | None) -> list[str]:
        """The images that this build uses. Without a Dockerfile, any build argument may be one."""
        named = {familiar_image_name(name) for name in self.contexts}
        used = (
            filter(None, self.args.values())
            if dockerfile is None
            else used_images(dockerfile, self.args, self.target)
        )
        images = [image for image in used if familiar_image_name(image) not in named]
        sources = (source.partition(_IMAGE_CONTEXT)[2] for source in self.contexts.values())
        return [*images, *filter(None, sources)]


def builders_of(base: str, builds: Mapping[str, ImageBuild]) -> list[str]:
    """Find the stack's builds that produce the image ``base``; ``$VAR`` in it is a wildcard."""
    pattern = "" if "@" in base else familiar_image_name(_UNKNOWN_PART.sub("*", base))
    return [
        image
        for image, build in builds.items()
        if any(fnmatchcase(familiar_image_name(name), pattern) for name in (image, *build.tags))
    ]


# --- reading ------------------------------------------------------------------------------------


def extract_builds(project: Project, namespace: str) -> tuple[Project, dict[str, ImageBuild]]:
    """The project with ``image:`` in place of each ``build:``, and the builds by image.

    Secrets that only builds use are removed: the cluster does not get them.
    """
    section = FieldReader(project.root, "", project.findings).child("services")
    if not (images := _built_images(section, namespace)):
        return project, {}
    builds: dict[str, ImageBuild] = {}
    owners: dict[str, tuple[str, ImageBuild]] = {}
    services: dict[str, YamlNode] = {}
    for name, image in images.items():
        service, node = section.child(name), section.fields[name]
        build = _read_build(service, project, images)
        if not _is_tag(image):
            service.refuse("build", "needs image: NAME[:TAG], in lower case and without a digest")
        for tag in map(familiar_image_name, (image, *build.tags)):
            owner, other = owners.setdefault(tag, (name, build))
            if _recipe(other) != _recipe(build):
                service.refuse("build", f"service {owner} builds {tag} in another way")
                break
        first = images[owners[familiar_image_name(image)][0]]  # it is built once, for all its names
        tags = (*builds.get(first, build).tags, *build.tags)
        builds[first] = replace(build, tags=tuple(dict.fromkeys(tags)))
        named = _with_image(service, node, image)
        fields = {key: value for key, value in named.fields.items() if key != "build"}
        keys = {key: mark for key, mark in named.keys.items() if key != "build"}
        services[name] = YamlNode(node.mark, fields, keys=keys)
    return _with_services(project, section, services), builds


def name_unbuilt(
    project: Project, namespace: str
) -> tuple[Project, frozenset[str], frozenset[str]]:
    """Give each service with ``build:`` the ``image:`` of its last build, and build nothing.

    Also returns the full names of all images with ``build:``, and of those without ``image:``.
    """
    section = FieldReader(project.root, "", project.findings).child("services")
    images = _built_images(section, namespace)
    unbuilt = set(images.values())
    unnamed = set[str]()
    services: dict[str, YamlNode] = {}
    for name, image in images.items():
        service, node = section.child(name), section.fields[name]
        if tags := node.fields["build"].fields.get("tags"):
            unbuilt.update(tag.text for tag in tags.items)
        if not service.text("image"):
            unnamed.add(image)
        services[name] = _with_image(service, node, image)
    return (
        _with_services(project, section, services) if services else project,
        frozenset(map(familiar_image_name, unbuilt)),
        frozenset(map(familiar_image_name, unnamed)),
    )


def _built_images(section: FieldReader, namespace: str) -> dict[str, str]:
    """The image of each service with ``build:``."""
    return {
        name: section.child(name).text("image") or f"{namespace}_{name}".lower()
        for name in section.fields
        if "build" in section.child(name)
    }


def _with_image(service: FieldReader, node: YamlNode, image: str) -> YamlNode:
    mark = service.mark("build")
    added = {} if service.text("image") else {"image": YamlNode(mark, image, image)}
    return YamlNode(node.mark, node.fields | added, keys={"image": mark} | node.keys)


def _with_services(
    project: Project, section: FieldReader, services: dict[str, YamlNode]
) -> Project:
    """The project with these services replaced, and without the secrets that only builds use."""
    root, before = project.root, project.root.fields["services"]
    changed = {"services": before.with_value(before.fields | services)}
    if secrets := root.fields.get("secrets"):
        changed["secrets"] = _without_build_secrets(secrets, section)
    return project._replace(root=root.with_value(root.fields | changed))


def _recipe(build: ImageBuild) -> object:
    """A key that is equal for builds of the same image, whatever the order of their options."""
    return sorted(build.arguments), build.stdin, build.secrets


def _is_tag(image: str) -> bool:
    reference = ImageReference.parse(image)
    return reference.is_valid and not reference.digest


def _read_build(service: FieldReader, project: Project, images: Mapping[str, str]) -> ImageBuild:
    node, build = service.fields["build"], service.child("build")
    if isinstance(node.value, list):
        service.refuse("build", "a folder, or a mapping with context:, is wanted")
    for key, value in standard_fields(node).items():
        if not value.blank and (problem := _problem(key, value)):
            build.refuse(key, problem)
    check_labels(build, Place.IMAGE)
    source = build.fields.get("context", node)
    context, dockerfile = _locate(source.text, source), build.text("dockerfile")
    local_file = ""
    if not _is_remote(context):
        local_file = posixpath.join(context, dockerfile or "Dockerfile")
        dockerfile = dockerfile and local_file
    inline = build.text("dockerfile_inline") or ""
    platforms = ",".join(filter(None, build.parse_strings("platforms", str)))
    written = build.entries("args").items()
    args = {name: project.variables.get(name) if text is None else text for name, text in written}
    contexts = _read_contexts(build, images)
    variables: dict[str, str] = {}
    secrets = build.parse_items("secrets", lambda item: _secret_option(item, project, variables))
    options = [
        ("--file", "-" if inline else dockerfile),
        ("--platform", platforms or service.text("platform")),
        *_options(build),
        *_pair_options("--build-arg", args),
        *_pair_options("--label", build.entries("labels")),
        *_pair_options("--build-context", contexts),
        *(("--secret", secret) for secret in secrets),
    ]
    return ImageBuild(
        (*(f"{name}={value}" for name, value in options if value), context),
        inline,
        tuple(build.parse_strings("tags", _parse_tag)),
        variables,
        dockerfile="" if inline else local_file,
        target=build.text("target") or "",
        args={name: value for name, value in args.items() if value is not None},
        contexts=contexts,
    )


def _problem(key: str, value: YamlNode) -> str:
    if key not in _KEYS:
        hint = did_you_mean(key, _KEYS) or "; run docker build yourself, then swarmlet image push"
        return f"not supported by --build{hint}"
    if key in _SCALARS:
        return "a single value is wanted" if isinstance(value.value, list | dict) else ""
    if key in _PAIRS:
        return "a mapping or a list is wanted" if value.text and not value.empty else ""
    return "a list is wanted" if value.fields and key != "ssh" else ""


def _is_remote(context: str) -> bool:
    return "://" in context or context.startswith("git@")


def _locate(path: str, node: YamlNode) -> str:
    """Resolve a path against the folder of the file that contains ``node``; URLs are unchanged."""
    if _is_remote(path):
        return path
    return posixpath.normpath(posixpath.join(node.mark.source.folder, posixpath.expanduser(path)))


def _parse_tag(text: str) -> str | None:
    if text and not _is_tag(text):
        raise ValueError("NAME[:TAG] is wanted, in lower case and without a digest")
    return text or None


def _options(build: FieldReader) -> Iterator[tuple[str, str | None]]:
    for key, option in _TEXTS.items():
        yield option, build.text(key)
    for key, option in _SWITCHES.items():
        yield option, "true" if build.read(key, parse_bool) else None
    for key, option in _LISTS.items():
        yield from ((option, text) for text in build.parse_strings(key, str))
    for key in _ATTESTATIONS:  # without the option there is none, and old builders do not know it
        if (text := build.text(key) or "false").lower() != "false":
            yield f"--{key}", "true" if text.lower() == "true" else text
    if (ssh := build.fields.get("ssh")) and ssh.fields:
        keys = {name: path and _locate(path, ssh) for name, path in build.entries("ssh").items()}
        yield from _pair_options("--ssh", {name: path or None for name, path in keys.items()})
    else:
        yield from (("--ssh", text) for text in build.parse_strings("ssh", str))


def _pair_options(option: str, pairs: Mapping[str, str | None]) -> Iterator[tuple[str, str]]:
    for name, value in pairs.items():
        yield option, name if value is None else f"{name}={value}"


def _read_contexts(build: FieldReader, images: Mapping[str, str]) -> dict[str, str]:
    contexts, key = {}, "additional_contexts"
    for name, source in build.pairs(key).items():
        if source.startswith("service:"):
            if image := images.get(service := source.removeprefix("service:")):
                contexts[name] = _IMAGE_CONTEXT + image
            else:
                hint = did_you_mean(service, images) or "; if it has a profile, add --profile"
                build.refuse(key, f"there is no service {service} with build:{hint}")
        elif source:
            contexts[name] = _locate(source, build.fields[key])
    return contexts


# --- secrets ------------------------------------------------------------------------------------


def _secret_name(item: YamlNode) -> str:
    return item.fields.get("source", item).text


def _secret_option(item: YamlNode, project: Project, variables: dict[str, str]) -> str | None:
    """Convert a build secret to a ``--secret`` value. Raises ValueError.

    If the secret's data is not in a file, it is added to the environment ``variables``.
    """
    for key in standard_fields(item).keys() - _SECRET_KEYS:
        raise ValueError(f"{key} is no key of a secret{did_you_mean(key, _SECRET_KEYS)}")
    if not (name := _secret_name(item)):
        if item.items or (item.fields and "source" not in item.fields):
            raise ValueError("the name of a secret, or a mapping with source:, is wanted")
        return None
    declared = FieldReader(project.root, "", project.findings).child("secrets")
    if name not in declared:
        hint = did_you_mean(name, declared.fields) or "; declare it under the top-level secrets:"
        raise ValueError(f"there is no secret {name}{hint}")
    secret = declared.child(name)
    ident = _csv(f"id={item.fields.get('target', item).text or name}")
    if path := secret.text("file"):
        return f"{ident},{_csv(f'src={path}')}"
    if variable := secret.text("environment"):
        if variable not in project.variables:
            raise ValueError(f"the variable {variable} of secret {name} is not set")
        data = project.variables[variable]
    elif (content := secret.text("content")) is not None:
        data = content
    else:
        raise ValueError(
            f"secret {name} needs file: or environment:; a build cannot read the cluster's secrets"
        )
    variables[carrier := f"SWARMLET_BUILD_SECRET_{len(variables)}"] = data
    return f"{ident},env={carrier}"


def _csv(text: str) -> str:
    return '"' + text.replace('"', '""') + '"' if "," in text or '"' in text else text


def _without_build_secrets(secrets: YamlNode, services: FieldReader) -> YamlNode:
    def names(readers: Iterator[FieldReader]) -> set[str]:
        return {_secret_name(item) for reader in readers for item, _ in reader.items("secrets")}

    of_builds = names(services.child(name).child("build") for name in services.fields)
    only_built = of_builds - names(map(services.child, services.fields))
    if only_built.isdisjoint(secrets.fields):
        return secrets
    return secrets.with_value({k: v for k, v in secrets.fields.items() if k not in only_built})


# --- dockerfile -----------------------------------------------------------------------------------

# Nothing else is parsed; the builder reports the errors in the file.

_ESCAPE: Final = re.compile(r"(?:#.*=.*\n)*?#[ \t]*escape[ \t]*=[ \t]*`", re.IGNORECASE)
_HEREDOC: Final = re.compile(r"""\d*<<-?["']?([A-Za-z_][\w.-]*)""")
_WORD: Final = re.compile(r"""(?:"[^"]*"|'[^']*'|\S)+""")
_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)(?:(:?)([-+?])((?:[^${}]|\$\w)*))?\})")
_SOURCE: Final = re.compile(r"--(?:from|mount=(?:.*,)?from)=([^,]+)", re.IGNORECASE)

#: Levels of ``${A:-${B}}`` that are filled in.
_MAX_NESTING: Final = 8


def used_images(dockerfile: str, args: Mapping[str, str], target: str = "") -> list[str]:
    """The images that ``FROM``, ``COPY --from`` and ``RUN --mount`` name, except build stages.

    Only stages that ``target`` (or else the last stage) depends on count. A variable that only the
    builder can expand stays in the name.
    """
    stages = _stages(dockerfile, args)
    names = [name for name, _ in stages]
    if not stages:
        return []
    needed = [names.index(target.lower()) if target and target.lower() in names else len(names) - 1]
    images: dict[str, None] = {}
    for stage in needed:
        for position, source in enumerate(stages[stage][1]):
            visible = names if position else names[:stage]  # FROM sees only earlier stages
            if source.isdecimal() and position:
                other = min(int(source[:9]), stage)
            elif source.lower() in visible:
                other = visible.index(source.lower())
            else:
                images[source] = None
                continue
            if other not in needed:
                needed.append(other)
    return [image for image in images if image != "scratch"]


def _stages(dockerfile: str, args: Mapping[str, str]) -> list[tuple[str, list[str]]]:
    """List a Dockerfile's stages as (name, [``FROM`` image, then ``--from`` sources])."""
    stages: list[tuple[str, list[str]]] = []
    variables: dict[str, str] = {}
    for instruction, *words in _instructions(dockerfile):
        match instruction.upper():
            case "ARG" if not stages:
                for name, _, default in (word.partition("=") for word in words):
                    if name in args or default:
                        variables[name] = args.get(name, _expand(default, variables))
            case "FROM":
                base, *rest = [word for word in words if not word.startswith("--")] or [""]
                name = rest[1].lower() if len(rest) > 1 else ""
                stages.append((name, [_expand(base, variables) or "scratch"]))
            case "COPY" | "RUN" if stages:
                sources = filter(None, (_SOURCE.match(_unquote(word)) for word in words))
                stages[-1][1].extend(_expand(m[1], {**args, **variables}) for m in sources)
    return stages


def _instructions(dockerfile: str) -> Iterator[list[str]]:
    """The words of each instruction, without comments and here-documents."""
    text = dockerfile.removeprefix("\ufeff")
    escape = "`" if _ESCAPE.match(text) else "\\"
    lines, pending = iter(text.splitlines()), ""
    for line in lines:
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        pending += line.rstrip()
        if pending.endswith(escape):
            pending = pending[:-1]
            continue
        words, pending = _WORD.findall(pending), ""
        yield words
        if words[0].upper() in {"RUN", "COPY", "ADD"}:
            for heredoc in filter(None, map(_HEREDOC.match, words)):
                next((inner for inner in lines if inner.strip() == heredoc[1]), None)
    if words := _WORD.findall(pending):
        yield words


def _expand(word: str, variables: Mapping[str, str]) -> str:
    def value(match: re.Match[str]) -> str:
        name, (colon, operator, other) = match[1] or match[2], match.group(3, 4, 5)
        if name not in variables and name.startswith(("TARGET", "BUILD")) and not operator:
            return match[0]  # the builder sets TARGETARCH and the like
        is_set = bool(variables.get(name)) if colon else name in variables
        if operator == "+":
            return other if is_set else ""
        return other if operator == "-" and not is_set else variables.get(name, "")

    for _ in range(_MAX_NESTING):
        word = _VARIABLE.sub(value, word)[:1000]
    return _unquote(word)


def _unquote(word: str) -> str:
    return word.replace('"', "").replace("'", "")
