"""griffe compares the source of each release with today's: its modules, its public names, and their members and
parameters. ``test_interface.py`` covers the signatures that exist only at run time."""

import importlib
import inspect
import tomllib
from pathlib import Path

import griffe
import interface
import old_version
import pytest
from griffe import BreakageKind

pytestmark = pytest.mark.released

HERE = Path(__file__).parent


def load(root):
    loader = griffe.GriffeLoader(search_paths=[root / name / "src" for name in old_version.PACKAGES])
    for name in old_version.PACKAGES:
        loader.load(name.replace("-", "_"))
    return loader.modules_collection


@pytest.fixture(scope="module")
def today():
    return load(old_version.ROOT)


def modules_in(parent):
    for each in parent.members.values():
        if not each.is_alias and each.is_module and not each.name.startswith("_"):
            yield each
            yield from modules_in(each)


def is_importable(module):
    try:
        importlib.import_module(module)
    except ModuleNotFoundError:
        return False
    return True


def public_names(version, released):
    """The names in an ``__all__``, and those that the pages have shown."""
    recorded = "".join(path.read_text() for path in HERE.glob(f"{version}/python.txt"))
    exported = {f"{module.path}:{name}" for module in modules_in(released) for name in module.exports or ()}
    return sorted(exported | interface.python_names(recorded))


def changes_of(name, released, today):
    """griffe does not know the tables of ``_moved.py``, so an import finds the present place of ``name``."""
    try:
        found = interface.resolve(name)
    except (ImportError, AttributeError):
        return [f"{name} is gone"]
    if not (inspect.isclass(found) or inspect.isfunction(found)) or not found.__module__.startswith("raftkit"):
        return []
    before, after = griffe.Module("before"), griffe.Module("after")
    try:
        before["it"] = griffe.Alias("it", released[name.replace(":", ".")], parent=before)
    except KeyError:  # it had moved by then, and is compared under its later name
        return []
    after["it"] = griffe.Alias("it", today[f"{found.__module__}.{found.__name__}"], parent=after)
    return [described(each) for each in griffe.find_breaking_changes(before, after) if not is_harmless(each, found)]


def is_harmless(change, found):
    if change.kind is BreakageKind.CLASS_REMOVED_BASE:  # it may have moved, and its members are compared anyway
        return True
    if change.kind is BreakageKind.OBJECT_CHANGED_KIND:  # a generated method looks like an attribute
        return callable(getattr(found, change.obj.name, None)) if inspect.isclass(found) else True
    if change.kind is BreakageKind.PARAMETER_CHANGED_DEFAULT and has_same_default(change, found):
        return True
    if change.obj.name == "__init__":
        return found in map(interface.resolve, interface.MADE_ELSEWHERE)
    return change.obj.name.startswith("test_")  # only pytest calls the cases of the conformance kit


def has_same_default(change, found):
    """griffe compares text, so a number that has got a name looks changed."""
    function = getattr(found, change.obj.name) if inspect.isclass(found) else found
    parameter = inspect.signature(function).parameters.get(change.old_value.name)
    return parameter is not None and repr(parameter.default) == str(change.old_value.default)


def described(change):
    return f"{change.obj.parent.name}.{change.obj.name} {change.kind.name.lower()}"


def accepted(version):
    """The changes that the releases after ``version`` have made on purpose, or that can no longer be taken back."""
    versions = list(old_version.RELEASES)
    by_release = tomllib.loads((HERE / "accepted_changes.toml").read_text())
    so_far = versions[: versions.index(version) + 1]
    return {each for release, changes in by_release.items() if release not in so_far for each in changes}


@pytest.mark.parametrize("version", old_version.RELEASES)
def test_modules_names_and_members_of_a_release_are_kept(version, today, old_source):
    released = load(old_source)
    changes = {f"{each.path} is gone" for each in modules_in(released) if not is_importable(each.path)}
    changes |= {each for name in public_names(version, released) for each in changes_of(name, released, today)}
    unexpected = sorted(changes - accepted(version))
    assert not unexpected, "\n".join(unexpected)
