"""An image of PostgreSQL without passwords, made of the files of Debian's package."""

from scripts.practice_hosts import images

HOME = images.POSTGRES_HOME
DATA = images.POSTGRES_DATA
IMAGE = "postgres:lab"

_START = (
    '[ -f "$PGDATA/PG_VERSION" ] || initdb -A trust -N -k --wal-segsize=1\n'
    "exec postgres -c jit=off -c shared_buffers=8MB\n"
)

#: For ``docker import``.
CHANGES = (
    f"--change=ENV {' '.join(images.POSTGRES_ENV)}",
    f"--change=USER {images.POSTGRES_USER}:{images.POSTGRES_USER}",
    '--change=CMD ["sh", "/start"]',
)


def write_root(path):
    """Write the image's files as a tar file."""
    path.write_bytes(images.postgres_root(_START))


def import_image(cluster, folder):
    """Give every host of a cluster the image. ``folder`` holds its files meanwhile."""
    write_root(root := folder / "root.tar")
    for host in cluster.hosts:
        cluster.engine(host, "import", *CHANGES, str(root), IMAGE)
    root.unlink()
