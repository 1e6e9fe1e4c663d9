"""Before ``update`` changes the DNS challenge, the managers try whether their lego can serve it."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.client.system import get_swarm
from swarmlet.client.typed import ask
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api import https
from swarmlet.model.api.https import DnsCheckQuery
from swarmlet.model.https.acme_settings import DNS, LEGO_IMAGE, DnsDomain, LegoVerdict

#: In seconds; longer than the managers take to give up.
_TIMEOUT: Final = 300.0


def check_dns_settings(app: App, changes: Mapping[str, str]) -> None:
    """Raise FailedPrecondition if a manager's lego cannot use these DNS challenge settings."""
    if not changes.get(DNS.name) and LEGO_IMAGE.name not in changes:
        return
    old = get_swarm(app.client).spec.labels
    new = {**old, **changes}
    image = LEGO_IMAGE.get(new, "")
    # A domain that was broken before must not keep an admin from mending another one.
    unchanged = DNS.get(old, ()) if image == LEGO_IMAGE.get(old, "") else ()
    for entry in DNS.get(new, ()):
        managers = defaultdict[LegoVerdict, list[str]](list)
        for name, verdict in sorted(_ask_managers(app, entry, image).items()):
            managers[verdict].append(name)
        for verdict, names in managers.items():
            text = f"{DNS.flag} {entry.domain}, on {', '.join(names)}: {verdict.summary}"
            if verdict.problem and entry not in unchanged:
                raise FailedPrecondition(text, advice=verdict.advice)
            if verdict.problem or verdict.unchecked:
                app.warn(text)
            else:
                app.note(f"{text}. Only an order shows whether the credentials are right.")


def _ask_managers(app: App, entry: DnsDomain, image: str) -> dict[str, LegoVerdict]:
    if manager_lacks(app, https.CHECK_DNS):
        return {"the manager": LegoVerdict(unchecked="runs an older version")}
    query = DnsCheckQuery(f"{entry.domain}={entry.provider}:{entry.secret}", image)
    client = app.client_with_timeout(timeout=_TIMEOUT)
    return ask(client, https.CHECK_DNS, query)
