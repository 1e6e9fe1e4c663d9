"""What the cluster records when a client reports that its deployment has failed."""

import pytest

from tests.unit.api.http_client import ask

PATH = "/swarmlet/stacks/shop/deployments"


@pytest.mark.parametrize(
    ("report", "blamed"),
    [
        ({"Message": "out of patience", "FailedService": "shop_db"}, "shop_db"),
        ({"Message": "out of patience", "FailedService": "bank_db"}, ""),
        ({"Message": "shop_web did not converge"}, "shop_web"),  # a client of 0.4
    ],
)
async def test_a_failed_deployment_names_the_service_that_its_client_blames(api, report, blamed):
    ident = (await ask(api, "POST", PATH, {"Services": ["shop_web", "shop_db"]})).json["ID"]
    await ask(api, "POST", f"{PATH}/{ident}", {"State": "failed"} | report)
    assert (await ask(api, "GET", f"{PATH}/{ident}")).json["FailedService"] == blamed
