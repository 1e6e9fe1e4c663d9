"""``build:`` of services, as arguments of ``docker build``. Pure."""

import posixpath
from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.model.images import ImageReference
from swarmlet.model.quantities import parse_bool
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import did_you_mean
from swarmlet.stack.project import Project
from swarmlet.stack.reader import FieldReader, standard_fields

#: Keys and their options, by the form of their values.
_TEXTS: Final = {"target": "--target", "network": "--network", "shm_size": "--shm-size"}
_SWITCHES: Final = {"no_cache": "--no-cache", "pull": "--pull"}
_LISTS: Final = {"cache_from": "--cache-from", "cache_to": "--cache-to", "ssh": "--ssh"}
_PAIRS: Final = {"args": "--build-arg", "labels": "--label"}
_SCALARS: Final = ("context", "dockerfile", "dockerfile_inline", *_TEXTS, *_SWITCHES)
_KEYS: Final = (*_SCALARS, *_LISTS, *_PAIRS, "platforms")


class ImageBuild(NamedTuple):
    """Arguments of ``docker build``, the context last; ``stdin`` is a Dockerfile, or ""."""

    arguments: tuple[str, ...]
    stdin: str = ""


def extract_builds(project: Project, namespace: str) -> tuple[Project, dict[str, ImageBuild]]:
    """The project with ``image:`` in place of each ``build:``, and the builds by image."""
    section = FieldReader(project.root, "", project.findings).child("services")
    builds: dict[str, ImageBuild] = {}
    services: dict[str, YamlNode] = {}
    for name, node in section.fields.items():
        service = section.child(name)
        if "build" not in service:
            continue
        image = service.text("image") or f"{namespace}_{name}".lower()
        reference, build = ImageReference.parse(image), _read_build(service, project)
        if reference.digest or not reference.is_valid:
            service.refuse("build", "needs image: NAME[:TAG], in lower case and without a digest")
        elif builds.setdefault(image, build) != build:
            service.refuse("build", f"another service builds {image} in another way")
        mark = service.mark("build")
        fields = {"image": YamlNode(mark, image, image)} | node.fields
        keys = {"image": mark} | node.keys
        del fields["build"]
        keys.pop("build", None)
        services[name] = YamlNode(node.mark, fields, keys=keys)
    if not services:
        return project, {}
    root, before = project.root, project.root.fields["services"]
    after = before.with_value(before.fields | services)
    return project._replace(root=root.with_value(root.fields | {"services": after})), builds


def _read_build(service: FieldReader, project: Project) -> ImageBuild:
    node, build = service.fields["build"], service.child("build")
    if isinstance(node.value, list):
        service.refuse("build", "a folder, or a mapping with context:, is wanted")
    for key, value in standard_fields(node).items():
        if problem := _problem(key, value):
            build.refuse(key, problem)
    source = build.fields.get("context", node)
    context, dockerfile = source.text, build.text("dockerfile")
    if "://" not in context and not context.startswith("git@"):
        path = posixpath.join(source.mark.source.folder, posixpath.expanduser(context))
        context = posixpath.normpath(path)
        dockerfile = dockerfile and posixpath.join(context, dockerfile)
    inline = build.text("dockerfile_inline") or ""
    platforms = ",".join(build.parse_strings("platforms", str)) or service.text("platform")
    options = [
        ("--file", "-" if inline else dockerfile),
        ("--platform", platforms),
        *_options(build, project),
    ]
    return ImageBuild((*(f"{name}={value}" for name, value in options if value), context), inline)


def _problem(key: str, value: YamlNode) -> str:
    if key not in _KEYS:
        hint = did_you_mean(key, _KEYS) or "; run docker build yourself, then swarmlet image push"
        return f"not supported by --build{hint}"
    if key in _SCALARS:
        return "a single value is wanted" if isinstance(value.value, list | dict) else ""
    if key in _PAIRS:
        return "a mapping or a list is wanted" if value.text and not value.empty else ""
    return "a list is wanted" if value.fields else ""


def _options(build: FieldReader, project: Project) -> Iterator[tuple[str, str | None]]:
    for key, option in _TEXTS.items():
        yield option, build.text(key)
    for key, option in _SWITCHES.items():
        yield option, "true" if build.read(key, parse_bool) else None
    for key, option in _LISTS.items():
        yield from ((option, text) for text in build.parse_strings(key, str))
    for key, option in _PAIRS.items():
        for name, written in build.entries(key).items():
            value = project.variables.get(name) if written is None and key == "args" else written
            yield option, name if value is None else f"{name}={value}"
