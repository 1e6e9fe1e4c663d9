"""What may be shown to strangers of what the API and logs say.

Objects: only what is known to be harmless; a field that comes later is hidden until somebody has
looked at it. Texts: all but the values that are hidden in objects, and what looks like a secret.
"""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

Json = Any

HIDDEN: Final = "(hidden)"

#: Fields of the Engine API that hold nothing of users but names, and sentences (see _FREE).
_HARMLESS: Final = """
    ID Id Index Version CreatedAt UpdatedAt Created Name Spec Status State Addr Role Availability
    Description Hostname Platform Platforms Architecture OS Resources NanoCPUs MemoryBytes Pids
    GenericResources NamedResourceSpec DiscreteResourceSpec Kind Value Engine EngineVersion
    ManagerStatus Leader Reachability Message Err

    Mode Replicated Replicas Global ReplicatedJob GlobalJob MaxConcurrent TotalCompletions
    TaskTemplate ContainerSpec Image Isolation Init StopGracePeriod StopSignal User TTY ReadOnly
    Mounts Type Source Target Healthcheck Interval Timeout Retries StartPeriod StartInterval
    Secrets SecretID SecretName Configs ConfigID ConfigName File UID GID Placement Constraints
    Preferences Spread SpreadDescriptor MaxReplicas Limits Reservations RestartPolicy Condition
    Delay MaxAttempts Window ForceUpdate Runtime Networks Aliases UpdateConfig RollbackConfig
    Parallelism FailureAction Monitor MaxFailureRatio Order EndpointSpec Endpoint Ports Protocol
    TargetPort PublishedPort PublishMode VirtualIPs NetworkID PreviousSpec UpdateStatus StartedAt
    CompletedAt JobStatus JobIteration LastExecution ServiceStatus RunningTasks DesiredTasks
    CompletedTasks

    ServiceID Slot NodeID Timestamp ContainerStatus ContainerID PID ExitCode DesiredState
    NetworksAttachments Network Addresses

    Scope Driver EnableIPv6 IPAM Config Subnet Gateway IPRange Internal Attachable Ingress

    Orchestration TaskHistoryRetentionLimit Raft SnapshotInterval ElectionTick HeartbeatTick
    Dispatcher HeartbeatPeriod CAConfig NodeCertExpiry EncryptionConfig AutoLockManagers
    RootRotationInProgress DataPathPort DefaultAddrPool SubnetSize

    ApiVersion MinAPIVersion GitCommit GoVersion Os Arch Components Details KernelVersion
    BuildTime ServerVersion OperatingSystem OSVersion OSType NCPU MemTotal DockerRootDir
    LoggingDriver CgroupDriver CgroupVersion Containers ContainersRunning ContainersPaused
    ContainersStopped Images SecurityOptions LiveRestoreEnabled Warnings DefaultRuntime
    FirewallBackend SystemTime Swarm NodeAddr LocalNodeState ControlAvailable Error RemoteManagers
    Nodes Managers Cluster
"""
SHOWN: Final = frozenset(_HARMLESS.split())

#: Fields whose values are the user's own, and may be what nobody else shall know.
_PRIVATE: Final = frozenset(
    {"Args", "Cmd", "Command", "Entrypoint", "Env", "Hosts", "Labels", "Options", "Test"}
)

#: Fields that hold sentences, which may quote what is private.
_FREE: Final = frozenset({"Err", "Error", "Message", "Warnings"})

#: Values that are no secrets, whoever uses them for one: a log without them is hard to read.
_WORDS: Final = frozenset({"debug", "info", "warning", "error", "true", "false", "none", "null"})

#: Shorter values, and words of values, are parts of too much else.
_SHORTEST: Final = 4
_SHORTEST_WORD: Final = 6

#: A value, in quotes or up to what may end it.
_QUOTED: Final = r"""(?:"[^"]*"|'[^']*'|[^\s,;]+)"""

#: What is a secret wherever it stands: logins in addresses, tokens and keys of ours, private keys,
#: keys of tunnels, logins in headers, and what follows a telling word.
_SECRET_PATTERNS: Final = tuple(
    re.compile(pattern, re.IGNORECASE | re.DOTALL)
    for pattern in (
        r"(://)[^\s/@]+(?=@)",
        r"(SWM(?:TKN|KEY)-)[\w+/=-]+",
        r"(-----BEGIN [A-Z ]*KEY-----).*?(?:-----END [A-Z ]*KEY-----|\Z)",
        r"()(?<![a-z0-9+/])[a-z0-9+/]{43}=",
        r"(\b(?:bearer|basic) )[\w.~+/=-]{8,}",
        r"((?:passw(?:or)?d|passphrase|secret|token|key|credential)s?[\"']? ?[=:] ?)" + _QUOTED,
    )
)


def redact(document: Json) -> Json:
    """An answer of the API with what is harmless of it. Of variables and labels the names stay."""
    if isinstance(document, list):
        return [redact(element) for element in document]
    if not isinstance(document, dict):
        return document
    return {k: redact(v) if k in SHOWN else _names(k, v) for k, v in document.items()}


def _names(key: str, value: Json) -> Json:
    if key == "Env" and isinstance(value, list):
        return [str(entry).partition("=")[0] for entry in value]
    if key == "Labels" and isinstance(value, dict):
        return list(value)
    return HIDDEN if value and isinstance(value, str | list | dict) else value


def private_values(document: Json) -> Iterator[str]:
    """What users wrote in answers of the API: values of variables and labels, commands, options."""
    if isinstance(document, list):
        for element in document:
            yield from private_values(element)
    elif isinstance(document, dict):
        for key, value in document.items():
            yield from _texts(value) if key in _PRIVATE else private_values(value)


def _texts(value: Json) -> Iterator[str]:
    if isinstance(value, dict):
        for name, element in value.items():
            if not name.startswith(("com.docker.", "swarmlet.")):  # names of services and the like
                yield from _texts(element)
    elif isinstance(value, list):
        for element in value:
            yield from _texts(element)
    elif isinstance(value, str):
        yield from (value, value.partition("=")[2], *value.splitlines())
        yield from (word for word in value.split() if len(word) >= _SHORTEST_WORD)


def _spellings(value: str) -> Iterator[str]:
    """A value as it is, and as errors and logs quote it: like Python, or as JSON."""
    yield value
    yield repr(value)[1:-1]
    for ascii_only in (True, False):
        yield json.dumps(value, ensure_ascii=ascii_only)[1:-1]


class Redactor:
    """Takes private values, and what looks like a secret, out of texts."""

    def __init__(self, private: Iterable[str]) -> None:
        spellings = {s for value in private for s in _spellings(value)}
        significant = (v for v in spellings if len(v) >= _SHORTEST and v.lower() not in _WORDS)
        #: Longest first: one may be a part of another.
        self._private = sorted(significant, key=len, reverse=True)

    def redact_text(self, text: str) -> str:
        """A text without them."""
        for value in self._private:
            text = text.replace(value, HIDDEN)
        for pattern in _SECRET_PATTERNS:
            text = pattern.sub(rf"\1{HIDDEN}", text)
        return text

    def redact_tree(self, document: Json, *, key: str = "") -> Json:
        """What :func:`redact` left, with its texts cleaned.

        Names are not: a service may be called as one of its variables says.
        """
        if isinstance(document, list):
            return [self.redact_tree(element, key=key) for element in document]
        if isinstance(document, dict):
            return {name: self.redact_tree(value, key=name) for name, value in document.items()}
        if not isinstance(document, str):
            return document
        if key in _FREE:
            return self.redact_text(document)
        return _SECRET_PATTERNS[0].sub(rf"\1{HIDDEN}", document)
