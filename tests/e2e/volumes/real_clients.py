"""Clients of MongoDB and RabbitMQ, which run in their containers: ``real_clients.py FUNCTION``.

A writer stores each line of its input, and prints it once the server has acknowledged it.
"""

import sys
import time
from importlib import import_module


def say(number):
    print(number, flush=True)  # noqa: T201


def numbers():
    for line in sys.stdin:
        yield line.strip()
        time.sleep(0.1)


def mongodb_initiate():
    """Like a plain ``rs.initiate()``, which stores the host name."""
    import_module("pymongo").MongoClient(directConnection=True).admin.command("replSetInitiate")


def collection():
    # It looks for the primary under the name that the replica set has stored.
    client = import_module("pymongo").MongoClient(
        replicaSet="shop", serverSelectionTimeoutMS=90_000
    )
    return client.shop.numbers


def mongodb_write():
    stored = collection()
    for number in numbers():
        stored.insert_one({"_id": number})
        say(number)


def mongodb_read():
    for document in collection().find():
        say(document["_id"])


def channel():
    opened = import_module("pika").BlockingConnection().channel()
    opened.queue_declare("numbers", durable=True)
    return opened


def rabbitmq_write():
    opened = channel()
    opened.confirm_delivery()
    persistent = import_module("pika").BasicProperties(delivery_mode=2)
    for number in numbers():
        opened.basic_publish("", "numbers", number, persistent, mandatory=True)
        say(number)


def rabbitmq_read():
    """It acknowledges no message, so all of them go back into the queue."""
    opened = channel()
    while body := opened.basic_get("numbers")[2]:
        say(body.decode())
    opened.connection.close()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
