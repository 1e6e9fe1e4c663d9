"""The peaks of usage and the owners of disks, from a real kernel and a real engine."""

from tests.e2e.cluster import FOREVER, eventually

HOSTS = (2, 1)

MIB = 1 << 20


def test_a_memory_peak_survives_a_daemon_crash_and_disk_use_is_listed_by_service(cluster):
    spike = "dd if=/dev/zero of=/dev/null bs=60M count=1"
    log = "yes $(seq -s- 1000 1200) | head -n 3000"
    files = "head -c 3000000 /dev/urandom | tee /in-container >/data/in-volume"
    cluster.create(
        "busy",
        *("--constraint=node.hostname==w1", "--mount=source=busy-data,target=/data"),
        command=("sh", "-c", f"{spike}; {log}; {files}; {FOREVER[2]}"),
    )

    def has_owners():
        [node] = cluster.client("m2").get("/swarmlet/disks/owners", {"node": "w1"})["nodes"]
        owners = [owner for disk in node["disks"] for owner in disk["owners"]]
        kinds = {o["kind"] for o in owners if o.get("services") == ["busy"] and o["size"] > 2 * MIB}
        return kinds == {"container-log", "container-files", "volume"}

    def peak():
        words = ("stats", "--since=10m", "--format={{.Name}} {{.MemoryBytes}}")
        rows = cluster.swarmlet("m2", *words, check=False).stdout.splitlines()
        return next((int(row.split()[1]) for row in rows if row.startswith("busy ")), 0)

    eventually(has_owners, "the service owns its log, its files and its volume")
    eventually(lambda: peak() >= 55 * MIB, "the spike is seen")
    cluster.remove("busy")
    cluster.bounce_daemon("w1", kill=True)
    eventually(lambda: peak() >= 55 * MIB, "the spike is still known")
