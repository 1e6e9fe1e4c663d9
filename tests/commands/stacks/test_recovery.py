"""What may start a service during a recovery."""

from functools import partial

from tests.commands.outages import begin_recovery_on_n2
from tests.commands.stacks.releases import release
from tests.commands.stacks.shop import DEPLOY, Shop, error_of
from tests.sim.cluster.laptop.blocking import wait


def test_only_force_starts_a_service_whose_data_a_recovery_lacks(make_cluster):
    cluster = make_cluster(spare=1)
    shop = Shop(cluster)
    shop.deploy(release())
    shop.run("service update --mount-add type=bind,src=/srv/rows,dst=/rows shop_worker")
    begin_recovery_on_n2(cluster)
    run = partial(shop.run, on="n2")
    assert "once its data is back" in run("service update -d -q --env-add A=1 shop_web").err

    deploy = " ".join((*DEPLOY, "shop"))
    shop.write(release(web="app:2", worker="app:2"))
    with shop.unchanged():
        for line in (deploy, "start shop", "restart shop"):
            error = error_of(run(line, 1))
            assert "no backup has its folder /srv/rows" in error
            assert "swarmlet start --force shop_worker" in error
        answer = wait(cluster.machines["n2"].call, "POST", "/swarmlet/services/shop_worker/start")
        assert not answer.ok
        assert "stays stopped" in answer.body

    cluster.post("/swarmlet/recovery/load")
    cluster.until(lambda: shop.running() == ["web"])
    assert "no backup has its folder" in error_of(run("start shop_worker", 1))
    run("start --force shop_worker")
    shop.write(release())
    run(deploy)
    assert shop.running() == ["web", "worker"]
