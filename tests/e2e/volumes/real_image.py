"""One image with MariaDB, Redis, SQLite, MongoDB and RabbitMQ, laid out like the official ones.

Their entry points are not ours to copy. To use them, put them into a folder as ``mariadb``,
``redis``, ``mongodb`` and ``rabbitmq``, and name that folder in ``SWARMLET_ENTRY_POINTS``.
"""

import os
import re
import shutil
from pathlib import Path

from scripts.practice_hosts import images

from tests.e2e.volumes import test_dump

NAME = "programs:lab"

#: Where .ci/run installs MongoDB, RabbitMQ and a Python with their clients.
CONDA = Path("/opt/swarmlet-ci-databases")
CLIENTS = f"{CONDA}/bin/python /real_clients.py"

#: Redis is one program under several names. This one's package starts no system service.
_REDIS = "redis-check-rdb"
_CLIENTS = ("mariadb", "sqlite3", "redis-cli")
_OF_MARIADB = ("mariadbd", "mariadb-install-db", "my_print_defaults", "resolveip")
#: What the entry points, and the scripts of MariaDB and RabbitMQ, call.
_TOOLS = (
    *("bash", "env", "setpriv", "awk", "basename", "cat", "chmod", "chown", "cut", "date", "df"),
    *("dirname", "dpkg", "expr", "find", "grep", "hostname", "id", "mkdir", "readlink", "rm"),
    *("ls", "mv", "sed", "sleep", "touch", "tr", "uname"),
)
PROGRAMS = (*_CLIENTS, *_OF_MARIADB, *_TOOLS, _REDIS)

_USERS = {"mysql": 901, "redis": 902, "mongodb": 903, "rabbitmq": 904}

#: Like the official ones, it starts as root and gives the data to the server's user.
_ENTRY = '#!/bin/sh\nset -e\nchown -R {user} {data}\nexec gosu {user} "$@"\n'

_SCRIPTS = {
    "entry/mariadb": f"#!/bin/sh\n{test_dump.START}",
    "entry/redis": _ENTRY.format(user="redis", data="/data"),
    "entry/mongodb": _ENTRY.format(user="mongodb", data="/data"),
    "entry/rabbitmq": _ENTRY.format(user="rabbitmq", data="/var/lib/rabbitmq"),
    "usr/bin/gosu": (
        '#!/bin/sh\nuser=$1; shift\nexec /usr/bin/setpriv --reuid "$user" --regid "$user" '
        '--clear-groups "$@"\n'
    ),
    "usr/bin/pwgen": "#!/bin/sh\necho password\n",
}

_MARIADB_SETTINGS = """\
[client-server]
socket=/run/mysqld/mysqld.sock
[mariadbd]
datadir=/var/lib/mysql
innodb-log-file-size=8M
innodb-buffer-pool-size=16M
"""

_VARIABLES = (
    f"PATH=/usr/sbin:/usr/bin:/bin:{CONDA}/bin:{CONDA}/lib/rabbitmq/sbin:{CONDA}/lib/erlang/bin",
    *("LANG=C.UTF-8", "MARIADB_INITDB_SKIP_TZINFO=1", "HOME=/var/lib/rabbitmq", "RABBITMQ_LOGS=-"),
    *("RABBITMQ_MNESIA_BASE=/var/lib/rabbitmq/mnesia", "RABBITMQ_LOG_BASE=/var/lib/rabbitmq/log"),
    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+S 1 +sbwt none +sbwtdcpu none +sbwtdio none",
)

_UNUSED = re.compile(
    r"/erlang/lib/(wx|megaco|diameter|snmp|common_test|[^/]+/(src|doc|examples))"
    r"|/python3[.\d]+/(test|config-|ensurepip|idlelib|site-packages/pip)"
)


def is_possible():
    return all(map(shutil.which, PROGRAMS)) and (CONDA / "bin/mongod").exists()


def write(path):
    files = {Path("/usr/bin", name): Path(shutil.which(name)) for name in PROGRAMS}
    files[Path("/usr/bin/redis-server")] = files.pop(Path("/usr/bin", _REDIS))
    for place in map(Path, ("/bin/bash", "/usr/sbin/mariadbd")):
        files[place] = files.pop(Path("/usr/bin", place.name))
    files |= {each: each for each in (CONDA / "bin/python", CONDA / "bin/mongod")}
    python = next(CONDA.glob("lib/python3*/os.py")).resolve().parent
    binaries = [each for each in files.values() if each.name != "mariadb-install-db"]
    binaries += python.glob("lib-dynload/*.so")
    binaries += CONDA.glob("lib/erlang/erts-*/bin/beam.smp")
    binaries += CONDA.glob("lib/erlang/lib/crypto-*/priv/lib/crypto.so")
    files |= {Path(os.path.normpath(each)): each for each in images.libraries(binaries)}
    files |= test_dump.system_tables()
    of_mariadb = files[Path("/tables.sql")].parent
    for folder in (python, CONDA / "lib/erlang", CONDA / "lib/rabbitmq", of_mariadb):
        files[folder] = folder
    files[Path("/real_clients.py")] = Path(__file__).with_name("real_clients.py")
    files |= _write_scripts(path.with_name("scripts"))
    folders = ("var/lib/mysql", "run/mysqld", "var/lib/rabbitmq", "data/db", "data/configdb")
    root = images.root_archive(files, _UNUSED, _settings(), dict.fromkeys(folders, 0))
    path.write_bytes(images.build_archive(root, [NAME], {"Env": _VARIABLES}))


def _write_scripts(folder):
    """Returns their paths in the image and here, with the folders that all users need."""
    official = os.environ.get("SWARMLET_ENTRY_POINTS")
    for name, text in _SCRIPTS.items():
        script = folder / name
        script.parent.mkdir(parents=True, exist_ok=True)
        is_official = official and script.parent.name == "entry"
        script.write_text(Path(official, script.name).read_text() if is_official else text)
        script.chmod(0o755)
    open_folders = ("tmp", "docker-entrypoint-initdb.d")
    for name in open_folders:
        (folder / name).mkdir()
        (folder / name).chmod(0o1777)
    return {Path("/", name): folder / name for name in (*_SCRIPTS, *open_folders)}


def _settings():
    users = {"root": 0} | _USERS
    return {
        "etc/passwd": "".join(f"{name}:x:{n}:{n}::/:/bin/sh\n" for name, n in users.items()),
        "etc/group": "".join(f"{name}:x:{n}:\n" for name, n in users.items()),
        "etc/mysql/my.cnf": _MARIADB_SETTINGS,
    }
