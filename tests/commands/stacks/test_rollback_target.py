"""What was set by hand between two versions neither counts as a version, nor is rolled back."""

import pytest

from tests.commands.outages import crash_after

ROLLBACK = "compose -p shop rollback"


def deploy(shop, image, status=0):
    shop.write({"services": {"web": {"image": image, "restart": "always"}}})
    shop.run("compose -p shop up --wait", status)


@pytest.mark.parametrize("does_it_fail", [False, True])
def test_a_second_rollback_goes_further_back_although_somebody_has_scaled(shop, does_it_fail):
    deploy(shop, "app:1")
    deploy(shop, "app:2")
    deploy(shop, "crashes:1", 9)
    shop.run("service scale -d shop_web=3")
    if does_it_fail:
        crash_after(shop.cluster, "app:2", 2)
    assert "version 2" in shop.run(ROLLBACK, 9 if does_it_fail else 0).err
    assert "back at version 1" in shop.run(ROLLBACK).err
    assert shop.running_images("web") == ["app:1"] * 3


def test_a_rollback_keeps_a_scaling_between_the_versions_that_it_undoes(shop):
    deploy(shop, "app:1")
    deploy(shop, "app:2")
    shop.run("service scale -d shop_web=3")
    shop.run("service update --no-resolve-image --image app:3 shop_web")
    shop.run(f"{ROLLBACK} --to 1")
    assert shop.running_images("web") == ["app:1"] * 3


def test_a_file_that_undoes_a_version_and_a_scaling_has_the_earlier_settings_again(shop):
    deploy(shop, "app:1")
    deploy(shop, "app:2")
    deploy(shop, "crashes:1", 9)
    shop.run("service scale -d shop_web=3")
    deploy(shop, "app:2")
    assert "back at version 1" in shop.run(ROLLBACK).err
    assert shop.running_images("web") == ["app:1"]
