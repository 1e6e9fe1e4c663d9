"""Modules that load at their first use, and files that an upgrade has changed meanwhile."""

import ast
import importlib
import os
import shutil
import sys
import threading
from pathlib import Path

import pytest
import swarmlet
from swarmlet.errors import RestartNeeded
from swarmlet.runtime.lazy import LazyModule, UpgradeGuard, load

SOURCE = "import threading\nVERSION = 1\nTHREAD = threading.get_ident()\n"


@pytest.fixture
def package(tmp_path, monkeypatch):
    """The folder of a guarded package ``shop``, whose module ``cart`` imports ``prices``."""
    folder = tmp_path / "shop"
    folder.mkdir()
    (folder / "__init__.py").touch()
    (folder / "prices.py").write_text(SOURCE)
    (folder / "cart.py").write_text("from shop import prices\nVERSION = prices.VERSION\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [UpgradeGuard(tmp_path / "copy", folder), *sys.meta_path])
    yield folder
    for name in ("shop", "shop.cart", "shop.prices"):
        sys.modules.pop(name, None)


@pytest.mark.usefixtures("package")
def test_module_is_imported_when_an_attribute_is_read():
    cart = LazyModule("shop.cart")
    assert "shop.cart" not in sys.modules
    assert cart.VERSION == 1


@pytest.mark.usefixtures("package")
async def test_load_imports_outside_of_the_event_loop():
    prices = LazyModule("shop.prices")
    await load(prices)
    assert threading.get_ident() != prices.THREAD


@pytest.mark.parametrize("name", ["cart.py", "prices.py", "__init__.py"])
@pytest.mark.parametrize("upgrade", [Path.unlink, lambda path: path.write_text("VERSION = 2 // 0")])
def test_a_file_changed_or_removed_by_an_upgrade_is_imported_from_the_saved_copy(
    package, name, upgrade
):
    upgrade(package / name)
    assert LazyModule("shop.cart").VERSION == 1


def test_a_package_removed_by_an_upgrade_is_imported_from_the_saved_copy(package):
    shutil.rmtree(package)
    assert LazyModule("shop.cart").VERSION == 1


@pytest.mark.parametrize(
    "damage",
    [
        Path.unlink,
        lambda copy: copy.write_bytes(copy.read_bytes()[:-9]),
        lambda copy: UpgradeGuard(copy, copy.parent / "shop"),  # the next version's daemon
    ],
)
def test_importing_a_changed_file_needs_a_restart_if_the_saved_copy_is_unusable(package, damage):
    (package / "prices.py").write_text("VERSION = 2")
    damage(package.parent / "copy")
    with pytest.raises(RestartNeeded, match=r"needs a restart.*shop/prices\.py"):
        _ = LazyModule("shop.cart").VERSION


def test_copy_is_not_written_again_for_the_same_version(package):
    copy = package.parent / "copy"
    with copy.open() as first:  # keeps its inode from being reused
        UpgradeGuard(copy, package)
        assert copy.stat().st_ino == os.fstat(first.fileno()).st_ino


def test_unchanged_file_is_imported_if_no_copy_can_be_written(package):
    sys.meta_path[0] = UpgradeGuard(package / "cart.py" / "copy", package)
    assert LazyModule("shop.cart").VERSION == 1


def test_file_that_is_installed_again_unchanged_is_imported(package):
    (package / "prices.py").unlink()
    (package / "prices.py").write_text(SOURCE)
    importlib.invalidate_caches()
    assert LazyModule("shop.cart").VERSION == 1


def test_loaded_module_stays_usable_after_an_upgrade(package):
    cart = LazyModule("shop.cart")
    assert cart.VERSION == 1
    (package / "cart.py").write_text("VERSION = 2")
    assert cart.VERSION == 1


def test_removed_library_is_reported():
    with pytest.raises(RestartNeeded, match="No module named 'removed_library'"):
        _ = LazyModule("removed_library").VERSION


@pytest.mark.parametrize("has_python", [True, False])
def test_restart_is_advised_only_if_the_daemon_could_start_again(monkeypatch, has_python):
    monkeypatch.setattr(RestartNeeded, "last_reason", "")
    if not has_python:
        monkeypatch.setattr(os, "__file__", "/removed/os.py")
    with pytest.raises(RestartNeeded) as raised:
        _ = LazyModule("removed_library").VERSION
    assert ("systemctl restart" if has_python else "swarmlet upgrade") in raised.value.advice
    assert RestartNeeded.cannot_start != has_python


def test_each_lazy_module_is_the_one_that_type_checkers_see():
    """Otherwise a wrong name would fail only at the feature's first use."""
    sources = (path.read_text() for path in Path(swarmlet.__file__).parent.rglob("*.py"))
    blocks = [
        node
        for source in sources
        if "LazyModule(" in source
        for node in ast.parse(source).body
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    ]
    assert blocks
    for block in blocks:
        imported = {
            f"{alias.asname or alias.name} = LazyModule('{node.module}.{alias.name}')"
            for node in block.body
            for alias in node.names
        }
        assert set(map(ast.unparse, block.orelse)) <= imported
