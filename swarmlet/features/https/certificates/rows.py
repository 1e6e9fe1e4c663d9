"""The leader's access to the certificates, their issuers and their settings in the state."""

from collections.abc import Callable

from swarmlet.control.https.certificate_upkeep import put_command
from swarmlet.manager.leader_task import LeaderContext
from swarmlet.model.https.acme_settings import AcmeSettings
from swarmlet.model.https.certificates import THE_ISSUERS, CertificateIssuers, HostCertificate
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state.commands import PutCertificateIssuers
from swarmlet.state.store import StoreView


class CertificateRows:
    """Reads and updates the certificate record (row) of each host. Retries after a conflict."""

    def __init__(self, leader: LeaderContext, default_directory: str) -> None:
        self._replica = leader.replica
        self._default_directory = default_directory
        self.proposer = leader.proposer

    @property
    def view(self) -> StoreView:
        """The state, valid until the next await."""
        return self._replica.view

    @property
    def settings(self) -> AcmeSettings:
        return AcmeSettings.of(self.view.cluster_labels, self._default_directory)

    @property
    def issuers(self) -> CertificateIssuers:
        """The issuers, which exist before the first certificate."""
        return self.view.certificate_issuers[THE_ISSUERS]

    async def change(self, host: str, edit: Callable[[HostCertificate], HostCertificate]) -> None:
        """Store ``edit`` of a name's row, if the row exists. Raises SwarmletError."""

        async def write() -> None:
            old = self.view.certificates.get(host)
            if old is None:
                return
            new = edit(old)
            if new != old:
                await self.proposer.propose(put_command(self.view, host, new))

        await retry_on_conflict(write)

    async def change_issuers(
        self, edit: Callable[[CertificateIssuers], CertificateIssuers]
    ) -> None:
        async def write() -> None:
            old = self.issuers
            await self.proposer.propose(
                PutCertificateIssuers(issuers=edit(old), expect=old.version)
            )

        await retry_on_conflict(write)
