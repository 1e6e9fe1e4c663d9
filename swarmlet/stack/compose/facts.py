"""The facts that the rewrite of a Compose file starts from, and the messages that it collects."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.service_mounts import ServiceMounts
from swarmlet.stack.compose.paths import Found, PathFacts, volume_name
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostics
from swarmlet.stack.reader import FieldReader

#: By service, the paths that its image declares with ``VOLUME``.
ImageVolumes = Mapping[str, Collection[str]]


@dataclass(frozen=True)
class ComposeFacts:
    """The facts about this machine and the cluster that converting a Compose file needs.

    The defaults are those of a new stack.
    """

    #: The stack's name.
    stack: str
    #: The services that the stack has now, by their names in the file.
    deployed: Mapping[str, ServiceSpec] = field(default_factory=dict[str, ServiceSpec])
    #: By the same names, what services have last mounted, including the removed ones.
    last_mounts: Mapping[str, ServiceMounts] = field(default_factory=dict[str, ServiceMounts])
    #: The file's services that do not get its mounts by this command.
    untouched: Collection[str] = ()
    #: Those of the deployed services whose tasks have all failed before they had a container.
    never_started: Collection[str] = ()
    #: The paths of this machine that services mount.
    paths: PathFacts = field(default_factory=PathFacts)
    #: What is at the ``file:`` of each secret and config.
    secret_files: Mapping[str, Found] = field(default_factory=dict[str, Found])
    #: The names of the cluster's volumes.
    volumes: Collection[str] = ()
    #: The volumes of others that the stack may mount by a grant. A deployer may not move them.
    granted_volumes: Collection[str] = ()
    #: The names of the nodes that are not down, and have failed to list their volumes.
    silent_nodes: Collection[str] = ()
    #: The option ``--pull``, which overrides the ``pull_policy`` of all services.
    pull: str = ""
    #: A service is missing if nothing is known of its image.
    image_volumes: ImageVolumes = field(default_factory=dict[str, Collection[str]])

    def applied(self, uses: Collection[str]) -> list[str]:
        """Those of the file's mounts, each as ``SERVICE:TARGET``, that this command deploys."""
        return [use for use in uses if use.partition(":")[0] not in self.untouched]

    @cached_property
    def deployed_secrets(self) -> Mapping[str, Collection[str]]:
        """The names of the secrets that the services have now, by the name without its version."""
        versions: dict[str, set[str]] = {}
        for spec in self.deployed.values():
            for secret in spec.task_template.container.secrets:
                name = secret.secret_name
                versions.setdefault(name.rpartition(".")[0], set()).add(name)
        return versions

    @cached_property
    def paths_by_volume(self) -> Mapping[str, str]:
        """The names of the remembered paths, by the names that their volumes have or would have."""
        return {volume_name(self.stack, name): name for name in self.paths.remembered}


@dataclass(frozen=True)
class Rewriting:
    """The state of one conversion of a Compose file: its inputs, errors and decisions."""

    facts: ComposeFacts
    findings: Diagnostics
    #: Short lines for the user. A step leaves out what the deployed services show as decided.
    decisions: list[str] = field(default_factory=list[str])

    def reader(self, name: str, service: YamlNode) -> FieldReader:
        """Reads the keys of a service, and reports errors at their lines."""
        return FieldReader(service, f"services.{name}", self.findings)
