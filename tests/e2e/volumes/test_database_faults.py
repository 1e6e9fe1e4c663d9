"""A short run of ``scripts/bench postgres --only faults``."""

import pytest

from tests.e2e import postgres
from tests.e2e.cluster import Cluster, diagnosed

pytest.importorskip("psycopg2")

from scripts.benchmarks.postgres import faults
from scripts.benchmarks.postgres.commits import by_replaced_servers
from scripts.benchmarks.postgres.database import Database, prepare

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not postgres.HOME.exists(), reason="needs PostgreSQL"),
]

#: This seed has each kind of fault once.
SEED, FAULTS = 299, 6


def test_random_faults_lose_no_acknowledged_commit_and_no_replaced_server_commits(
    make_playground,
):
    planned = faults.plan(SEED, FAULTS)
    assert any(fault.forces_failover for fault in planned)
    cluster = Cluster(make_playground(managers=3, workers=0))
    with diagnosed(cluster.playground):
        database = Database(cluster, prepare(cluster))
        clients = database.clients
        with clients.writing():
            for fault in planned:
                outcome = faults.suffer(database, fault)
                assert not clients.lost, fault
                assert outcome.has_recovered_alone, fault
        assert by_replaced_servers(clients.commits) == []
        assert clients.damaged_rows() == 0
