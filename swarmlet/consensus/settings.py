"""How a Raft member is tuned."""

from typing import Final

import msgspec


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Times in seconds, sizes in bytes. Every member of a cluster should have the same."""

    #: A member that heard no leader for between ``election_min`` and ``election_max`` asks whether
    #: it may campaign. The minimum must be several heartbeats; the spread must exceed a round trip.
    election_min: float = 0.65
    election_max: float = 1.1
    #: A leader that no majority answered for this long steps down. At most ``election_max``: longer
    #: would leave two leaders side by side.
    leader_timeout: float = 1.1
    #: How often an idle leader says that it is there: nearly all that it costs then, on every
    #: manager. A third of ``election_min`` or less. TCP loses none, but stalls delay them.
    heartbeat: float = 0.2
    #: Entries kept before the snapshot, for followers that lag a little.
    retain_entries: int = 500
    #: A snapshot is due after that many entries, unless they are small beside the last snapshot ...
    snapshot_entries: int = 5000
    #: ... or after that many bytes of log, or as many as the last snapshot has if that is more (so
    #: that a large state is not written again for each small change).
    snapshot_bytes: int = 8 << 20
    #: Proposals that share one entry; more makes the largest entry (and so one sync) too big.
    max_batch: int = 200

    def problems(self) -> list[str]:
        """Return what is wrong with these settings."""
        messages = []
        if not 0 < self.election_min < self.election_max:
            messages.append("election_min must be above 0 and below election_max")
        if self.heartbeat * 3 > self.election_min:
            messages.append("heartbeat must be at most a third of election_min")
        if self.leader_timeout > self.election_max:
            messages.append("leader_timeout must not exceed election_max")
        if min(self.retain_entries, self.snapshot_entries, self.max_batch) < 1:
            messages.append("retain_entries, snapshot_entries and max_batch must be at least 1")
        return messages


#: Managers in one site: a lost leader is replaced in about a second.
LAN: Final = RaftSettings()
