"""One service of a stack: what runs in its containers (Docker's ``ContainerSpec``). Pure."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from swarmlet.model import host_access
from swarmlet.stack import quantities, values
from swarmlet.stack.files import Files
from swarmlet.stack.host_devices import device, gpus
from swarmlet.stack.merge import HOSTS
from swarmlet.stack.mounts import Mounts
from swarmlet.stack.pieces import split
from swarmlet.stack.reading import NAMESPACE_LABEL, Reader, dropped, sound
from swarmlet.stack.references import Kind

Json = Any

#: Keys whose values are a label of the containers (docs/stack-files.md).
_LABELLED: Final = (
    ("security_opt", host_access.SECURITY),
    ("shm_size", host_access.SHM_SIZE),
)

_FIRST_WORDS: Final = ("NONE", "CMD", "CMD-SHELL")


class Container:
    """Reads the keys of a service that are about its containers.

    What has no order is in that of Docker's client here: the tasks of its stacks are kept.
    """

    def __init__(
        self, service: Reader, namespace: str, files: Mapping[Kind, Files], mounts: Mounts
    ) -> None:
        self._of = service
        self._namespace = namespace
        self._files = files
        self._mounts = mounts

    def spec(self, labels: Mapping[str, str]) -> Json:
        """The spec; ``labels`` are more of the containers' labels."""
        of = self._of
        spec = {
            "Image": of.text("image") or "",
            "Labels": of.pairs("labels")
            | self._host_access()
            | dict(labels)
            | {NAMESPACE_LABEL: self._namespace},
            "Command": self._entrypoint(),
            "Args": self._words("command"),
            "Hostname": of.text("hostname"),
            "Env": self._environment(),
            "Dir": of.text("working_dir"),
            "User": of.text("user"),
            "Groups": of.each("group_add", str),
            "TTY": of.flag("tty") or None,
            "OpenStdin": of.flag("stdin_open") or None,
            "ReadOnly": of.flag("read_only") or None,
            "Init": of.flag("init"),
            "StopSignal": of.text("stop_signal"),
            "StopGracePeriod": of.read("stop_grace_period", quantities.duration),
            "Healthcheck": self._health(),
            "Mounts": self._mounts.of(of),
            **{kind.field: files.references(of) for kind, files in self._files.items()},
            "Hosts": self._hosts(),
            "DNSConfig": self._dns(),
            "Sysctls": of.pairs("sysctls"),
            "CapabilityAdd": sorted({*of.each("cap_add", values.capability)}),
            "CapabilityDrop": sorted({*of.each("cap_drop", values.capability)}),
            "Ulimits": self._ulimits(),
            "OomScoreAdj": of.read("oom_score_adj", int),
            "Isolation": of.text("isolation"),
        }
        return dropped(spec)

    def _environment(self) -> list[str]:
        """A name without a value takes the variable away that the image has."""
        given = sorted(self._of.entries("environment").items())
        return [key if value is None else f"{key}={value}" for key, value in given]

    def _host_access(self) -> dict[str, str]:
        """What has no field in the API."""
        found = {host_access.PRIVILEGED: ["true"] if self._of.flag("privileged") else []}
        for key, label in _LABELLED:
            if self._of.text(key) != "0":  # the engine's default size
                found[label] = self._of.each(key, partial(host_access.checked, label))
        found[host_access.DEVICES] = self._of.every("devices", device)
        found[host_access.GPUS] = gpus(self._of)
        return {label: ",".join(texts) for label, texts in found.items() if texts}

    def _entrypoint(self) -> list[str]:
        words, node = self._words("entrypoint"), self._of.fields.get("entrypoint")
        if node is not None and node.value in ("", []):
            message = 'the entry point of the image stays, as in Swarm; [""] removes it'
            self._of.findings.warn(self._of.mark("entrypoint"), self._of.at("entrypoint"), message)
        return words

    def _words(self, key: str) -> list[str]:
        node = self._of.fields.get(key)
        if node is not None and isinstance(node.value, list):
            return [one.text for one in node.value]
        return self._of.read(key, split) or []

    def _dns(self) -> Json:
        of = self._of
        fields = (("Nameservers", "dns"), ("Search", "dns_search"), ("Options", "dns_opt"))
        return dropped({name: [*filter(None, of.each(key, str))] for name, key in fields})

    def _health(self) -> Json:
        of = self._of.sub("healthcheck")
        if of.flag("disable"):
            return {"Test": ["NONE"]}
        read: Callable[[str], int | None] = partial(of.read, parse=quantities.duration)
        health = {
            "Test": self._test(of),
            "Interval": read("interval"),
            "Timeout": read("timeout"),
            "StartPeriod": read("start_period"),
            "StartInterval": read("start_interval"),
            "Retries": of.read("retries", quantities.count),
        }
        return dropped(health)

    @staticmethod
    def _test(of: Reader) -> list[str]:
        node = of.fields.get("test")
        if node is None or node.empty:
            return []
        if not isinstance(node.value, list):
            return ["CMD-SHELL", node.text]
        if node.value and node.value[0].text not in _FIRST_WORDS:
            message = "the first word must be CMD, CMD-SHELL or NONE"
            of.findings.report(node.value[0].mark, f"{of.at('test')}[0]", message)
        return [one.text for one in node.value]

    def _hosts(self) -> list[str]:
        node = self._of.fields.get(HOSTS)
        if node is None or not isinstance(node.value, dict):
            hosts = [line.rsplit(" ", 1) for line in self._of.each(HOSTS, values.extra_host)]
        else:
            pairs = sorted(sound(node.value).items())
            hosts = [[item.text, name] for name, value in pairs for item in value.items or [value]]
        return [
            f"{address.strip('[] ')} {name}"
            for addresses, name in hosts
            for address in addresses.split(",")
        ]

    def _ulimits(self) -> list[Json]:
        of = self._of.sub("ulimits")
        found = []
        for name, node in sorted(of.fields.items()):
            both = of.sub(name)
            if node.fields and not {"soft", "hard"} <= both.fields.keys():
                continue
            soft, hard = (both.text(one) or node.text for one in ("soft", "hard"))
            limit = partial(values.ulimit, name, soft, hard)
            found.append(of.attempt(node.mark, of.at(name), limit))
        return [one for one in found if one is not None]
