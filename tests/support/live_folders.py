"""Reading, copying and deleting the folder of a running node, whose threads make and rename files meanwhile."""

import shutil
from contextlib import suppress

from waiting import until


def contents(folder):
    found = {}
    for path in sorted(folder.rglob("*")):
        with suppress(FileNotFoundError):
            if not path.is_dir():
                found[path.relative_to(folder)] = path.read_bytes()
    return found


def copy_folder(folder, target):
    """Copy the folder as it was at one moment, as a kill would leave it."""

    def is_copied():
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(folder, target)
        return contents(target) == contents(folder)

    until(is_copied, f"a copy of {folder}", ignoring=shutil.Error)
    return target


def delete_folder(folder):
    def is_deleted():
        shutil.rmtree(folder, ignore_errors=True)
        return not folder.exists()

    assert folder.is_dir()
    until(is_deleted, f"the deletion of {folder}")
