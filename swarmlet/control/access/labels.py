"""Which labels a deployer may set on its objects. A new label needs a line in ``RULES``."""

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from swarmlet.control.access import references
from swarmlet.control.access.denials import Denial, Denials, StackScope, shorten
from swarmlet.control.access.ownership import SERVICE
from swarmlet.model import host_access, placement, runtimes, sidecars
from swarmlet.model.access import grants as kinds
from swarmlet.model.access import viewer_socket
from swarmlet.model.https import options as http_options
from swarmlet.model.https import routes as http_routes
from swarmlet.model.labels import Label, Place
from swarmlet.model.naming import AS_COMPOSE_LABEL, IMAGE_LABEL, STACK_LABEL, VERSION_LABEL
from swarmlet.model.network_policies import labels as network_policy
from swarmlet.model.network_policies.labels import PolicyPeer
from swarmlet.model.return_points import RETURN_POINT
from swarmlet.model.service_labels import PREFIX
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes import labels as volume_labels

#: Judges the text of a label; the second argument is its path.
LabelRule = Callable[[StackScope, str, str], Denials]

#: Labels that describe an object and instruct no tool: names without a namespace, and these.
_DESCRIPTIVE_PREFIXES: Final = ("org.opencontainers.", "org.label-schema.", "com.example.")
_PLAIN_NAME: Final = re.compile(r"(?!caddy)[a-z0-9_-]+")  # Caddy's plugin reads caddy and caddy_1


def _always_allowed(_scope: StackScope, _path: str, _text: str) -> Denials:
    yield from ()


def _own_stack(scope: StackScope, path: str, text: str) -> Denials:
    if text != scope.stack:
        yield Denial(path, f'"{shorten(text)}" is another stack', f"write {scope.stack}")


def _host_access(label: Label[Any], _scope: StackScope, path: str, text: str) -> Denials:
    labels = {label.name: text}
    if label.problem(labels) or host_access.parse_host_access(labels).privileged_labels:
        yield Denial(path, f'"{shorten(text)}" gives access to the host')


def _viewer_socket(_scope: StackScope, path: str, text: str) -> Denials:
    if viewer_socket.is_requested({viewer_socket.LABEL.name: text}):
        yield Denial(path, "this socket shows the services and logs of all stacks")


def _publishing_denials(name: str, scope: StackScope, path: str, _text: str) -> Denials:
    return scope.require(kinds.LABEL, name, path, "it changes how the nodes publish ports")


def _open_host(scope: StackScope, path: str, text: str) -> Denials:
    if text != network_policy.CLOSED:
        reason = "tasks could reach the programs of the nodes and a cloud's metadata address"
        yield from scope.require(kinds.OPEN_HOST, "true", path, reason)


def _destination_denials(scope: StackScope, path: str, text: str) -> Denials:
    """Allowing traffic to nodes or metadata counts as opening the host, unless it is closed."""
    peers = {rule.peer for rule in network_policy.TO.get({network_policy.TO.name: text}, ())}
    is_closed = network_policy.closes_host(scope.spec.labels)
    if peers & {PolicyPeer.NODES, PolicyPeer.METADATA} and not is_closed:
        yield from _open_host(scope, path, text)


def _prometheus_denials(scope: StackScope, path: str, text: str) -> Denials:
    reason = "the leader would query this server from its host"
    return scope.require(kinds.PROMETHEUS, text, path, reason)


def _runtime_denials(scope: StackScope, path: str, text: str) -> Denials:
    reason = "a runtime may isolate less than the node's default, or give access to devices"
    return scope.require(kinds.RUNTIME, text, path, reason)


def _priority_denials(scope: StackScope, path: str, text: str) -> Denials:
    if placement.PRIORITY.get({placement.PRIORITY.name: text}, 1) > 0:
        reason = "a priority above 0 stops the tasks of other stacks"
        yield from scope.require(kinds.PRIORITY, text, path, reason)


def _affinity_denials(scope: StackScope, path: str, text: str) -> Denials:
    """Deny affinities to other stacks' services. A deployer's stored names stay in its stack."""
    stored = scope.view.service_by_name(scope.spec.name)
    prefix = f"{scope.stack}_"
    confined = scope.view.confined.get(stored.id, ()) if stored else ()
    for name in map(str.strip, text.split(",")):
        meanings = (prefix + name,) if name in confined else (prefix + name, name)
        absent = name if name.startswith(prefix) else prefix + name
        meant = next(filter(scope.view.service_by_name, meanings), absent)
        yield from _own_service(scope, path, meant)


def _main_service(scope: StackScope, path: str, text: str) -> Denials:
    name = sidecars.main_name_in({sidecars.OF.name: text, STACK_LABEL: scope.stack})
    return _own_service(scope, path, name)


def _login_denials(scope: StackScope, path: str, text: str) -> Denials:
    if login := http_options.LOGIN.read({http_options.LOGIN.name: text}):
        yield from _own_service(scope, path, login.service)


def _own_service(scope: StackScope, path: str, name: str) -> Denials:
    if not scope.owns(SERVICE, name):
        yield Denial(path, f"service {shorten(name)} does not belong to stack {scope.stack}")


def _own_volumes(scope: StackScope, path: str, _text: str) -> Denials:
    """Deny volume labels if the service's volume groups reach into another stack."""
    groups = references.volume_groups(scope)
    names = [*references.volume_patterns(scope), *(n for group in groups for n in group.names)]
    owners = filter(None, (scope.view.service(ident) for g in groups for ident, _ in g.owners))
    is_own = all(scope.owns(kinds.VOLUME, name) for name in names)
    if not is_own or any(stack_of(s.spec) != scope.stack for s in owners):
        yield Denial(path, f"it would act on volumes or services outside of stack {scope.stack}")


def _volume_policy(scope: StackScope, path: str, text: str) -> Denials:
    if text == "move":
        yield from _own_volumes(scope, path, text)


def _backup_place(scope: StackScope, path: str, text: str) -> Denials:
    reason = "the nodes would write there as root"
    if text != volume_labels.NO_BACKUP:
        yield from references.backup_place_denials(scope, text, path, reason)
    yield from _own_volumes(scope, path, text)


def _backup_secret(scope: StackScope, path: str, text: str) -> Denials:
    yield from references.own_secret_denials(scope, path, text)
    yield from _own_volumes(scope, path, text)


def _host_name_denials(scope: StackScope, path: str, text: str) -> Denials:
    for host in http_routes.HOSTS.get({http_routes.HOSTS.name: text}, ()):
        reason = f"the name {host} is not granted"
        yield from references.range_denials(scope, kinds.HOST, host, path, reason)


def _route_secret(scope: StackScope, path: str, text: str) -> Denials:
    if name := http_options.secret_name(text):
        yield from references.own_secret_denials(scope, path, name)


def _same_rule_for(rule: LabelRule, prefix: str, names: str) -> dict[str, LabelRule]:
    return {prefix + name: rule for name in names.split()}


def _free_labels(prefix: str, names: str) -> dict[str, LabelRule]:
    return _same_rule_for(_always_allowed, prefix, names)


#: The rule for each label that swarmlet reads from a service or its containers, or writes there.
RULES: Final[Mapping[str, LabelRule]] = {
    STACK_LABEL: _own_stack,
    IMAGE_LABEL: _always_allowed,
    AS_COMPOSE_LABEL: _always_allowed,
    **_free_labels("swarmlet.", "shm-size image.pull job.rerun schedule min-available budget"),
    **_free_labels("swarmlet.lb.", "sticky weight drain shutdown-delay"),
    **_free_labels("swarmlet.ready.", "command http interval timeout listen expose optional"),
    **_free_labels("swarmlet.hooks.", "post-start pre-stop"),
    **_free_labels("swarmlet.", "restart.after-first-run dns.links depends-on shares"),
    **_free_labels("swarmlet.schedule.", "zone missed overlap suspend timeout"),
    **_free_labels("swarm.cronjob.", "enable schedule replicas skip-running"),
    **_free_labels("swarmlet.scale.", "min max current cpu memory connections rate tolerance"),
    **_free_labels("swarmlet.scale.", "interval warmup up-window down-window hold idle paused"),
    **_free_labels("swarmlet.scale.", "up-limit down-limit requests query query-target"),
    **_free_labels("swarmlet.update.", "steps max-errors max-latency query query-max promote"),
    **_free_labels("swarmlet.placement.", "strategy prefer resources rebalance"),
    **_free_labels("swarmlet.http.", "port path strip-path protocol canary-header"),
    **_free_labels("swarmlet.http.", "allow login-headers log request-headers response-headers"),
    **_free_labels("swarmlet.http.", "hsts compress sticky-cookie http2 max-body rate-limit"),
    **_free_labels("swarmlet.http.", "error-page redirect-paths"),
    http_options.MAINTENANCE.name: _always_allowed,
    **_same_rule_for(_host_name_denials, "swarmlet.http.", "hosts redirect-from"),
    # These only take away what a service could do without them.
    **_free_labels("swarmlet.policy.", "from mode"),
    network_policy.TO.name: _destination_denials,
    network_policy.HOST.name: _open_host,
    **_same_rule_for(_route_secret, "swarmlet.http.", "tls password"),
    http_options.LOGIN.name: _login_denials,
    sidecars.OF.name: _main_service,
    sidecars.START.name: _always_allowed,
    sidecars.KIND.name: _always_allowed,
    placement.PRIORITY.name: _priority_denials,
    **{label.name: _affinity_denials for label in placement.AFFINITY_LABELS},
    "swarmlet.prometheus": _prometheus_denials,
    volume_labels.POLICY.name: _volume_policy,
    **_same_rule_for(_own_volumes, "swarmlet.volumes.", "copies database every max-pause"),
    **_same_rule_for(_own_volumes, "swarmlet.volumes.", "failover-after max-age"),
    **_same_rule_for(_own_volumes, "swarmlet.backup.", "schedule command pause keep"),
    **_same_rule_for(_own_volumes, "swarmlet.backup.", "verify verify-command"),
    RETURN_POINT.name: _own_volumes,
    volume_labels.REPOSITORY.name: _backup_place,
    volume_labels.SECRET.name: _backup_secret,
    runtimes.RUNTIME.name: _runtime_denials,
    viewer_socket.LABEL.name: _viewer_socket,
    host_access.PRIVILEGED.name: partial(_host_access, host_access.PRIVILEGED),
    host_access.DEVICES.name: partial(_host_access, host_access.DEVICES),
    host_access.GPUS.name: partial(_host_access, host_access.GPUS),
    host_access.NAMESPACES.name: partial(_host_access, host_access.NAMESPACES),
    host_access.SECURITY.name: partial(_host_access, host_access.SECURITY),
    **{
        f"swarmlet.publish.{key}": partial(_publishing_denials, f"swarmlet.publish.{key}")
        for key in ("address", "override", "ipv6", "allow")
    },
}

_FILE_RULES: Final[Mapping[str, LabelRule]] = {
    STACK_LABEL: _own_stack,
    VERSION_LABEL: _always_allowed,
}
_RULES_BY_PLACE: Final[Mapping[Place, Mapping[str, LabelRule]]] = {
    Place.SERVICE: RULES,
    Place.CONTAINER: RULES,
    Place.SECRET: _FILE_RULES,
    Place.CONFIG: _FILE_RULES,
    Place.NETWORK: {STACK_LABEL: _own_stack},
    Place.VOLUME: {STACK_LABEL: _own_stack},
}


def _is_descriptive(name: str) -> bool:
    return bool(_PLAIN_NAME.fullmatch(name)) or name.startswith(_DESCRIPTIVE_PREFIXES)


def label_denials(place: Place, scope: StackScope, path: str, labels: Mapping[str, str]) -> Denials:
    for name, text in labels.items():
        lower = name.lower()
        if rule := _RULES_BY_PLACE[place].get(http_routes.unnumbered(name)):
            yield from rule(scope, f"{path}.{name}", text)
        elif lower.startswith(PREFIX):
            yield Denial(f"{path}.{name}", f"deployers have no such label for {place.value}")
        elif not (_is_descriptive(lower) or scope.grants.allows(kinds.LABEL, name)):
            # One grant covers the many labels of a proxy.
            family = re.match(r"traefik\.|caddy", lower)
            wanted = f"{family[0]}*" if family else name
            reason = "another tool may act on this label"
            yield from scope.require(kinds.LABEL, wanted, f"{path}.{name}", reason)
