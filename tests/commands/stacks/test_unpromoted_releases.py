"""A release that nobody promotes stays a canary, in any order of deployments and rollbacks."""

import random

import pytest


class User:
    """Works on a stack whose service ``web`` has a manual canary step, and never promotes it."""

    def __init__(self, shop, seed):
        self.shop = shop
        self.random = random.Random(seed)
        self.unused_images = [f"app:{tag}" for tag in range(10, 20)]
        shop.cluster.add_images(*self.unused_images)
        self.web = self.db = "app:1"
        self.label = 0

    def deploy(self, *, db=None, atomic=False, only=()):
        labels = {"swarmlet.update.steps": "50%:manual,100%", "build": str(self.label)}
        services = {
            "web": {"image": self.web, "deploy": {"replicas": 2, "labels": labels}},
            "db": {"image": db or self.db},
        }
        services = {name: each | {"restart": "always"} for name, each in services.items()}
        self.shop.write({"services": services, "x-swarmlet": {"atomic": atomic}})
        flag = self.random.choice(["--wait", "-d"])
        self.shop.cluster.run("compose", "-p", "shop", "up", flag, *only)  # some fail on purpose

    def release(self):
        self.web = self.unused_images.pop()
        self.deploy()

    def update_db(self):
        self.db = self.unused_images.pop()
        self.deploy(only=self.random.choice([[], ["db"]]))

    def break_db(self):
        self.deploy(db="crashes:1", atomic=self.random.choice([False, True]))

    def change_label(self):
        self.label += 1
        self.deploy()

    def wait(self):
        self.shop.cluster.sleep(self.random.choice([40, 320]))

    def roll_back(self):
        self.shop.run("compose -p shop rollback --timeout=3m")


@pytest.mark.parametrize("seed", range(4))
def test_no_rollback_without_a_target_promotes_a_release(shop, seed):
    user = User(shop, seed)
    user.deploy()
    user.release()
    actions = [user.release, user.update_db, user.break_db, user.change_label, user.wait]
    actions += [user.roll_back] * 3
    user.random.shuffle(actions)
    for action in actions:
        action()
        stable = shop.cluster.world.view.service_by_name("shop_web").stable
        assert stable.spec.task_template.container.image == "app:1", action.__name__
