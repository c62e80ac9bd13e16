"""Starts processes in Linux namespaces, as a container runtime does.

Each is process 1 of its own process space, with a root that it cannot write to, a host name of its own, no home folder
and a user that is not in /etc/passwd. Only ``/data`` is kept. Needs Linux, root, ``unshare``, ``ip`` and a network from
the module ``namespaces``.
"""

import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType

from suites.faults import namespaces
from suites.faults.namespaces import Namespaces

USER = 54321
PATH = f"{Path(sys.executable).parent}:/usr/bin:/bin"
RAFTKIT = (sys.executable, "-m", "raftkit_cli")

SETUP = f"""
set -e
root=$1 data=$2 files=$3 hosts=$4 name=$5 needed=$6; shift 6
hostname "$name"
mount -t tmpfs tmpfs "$root"
mkdir -p "$root/proc" "$root/dev" "$root/data"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
mount --bind "$data" "$root/data"
for pair in $files; do
  source=${{pair%:*}} target=$root${{pair#*:}}
  if [ -d "$source" ]; then mkdir -p "$target"; else mkdir -p "${{target%/*}}"; touch "$target"; fi
  if [ "$target" = "$root/tmp" ]; then mount --bind "$source" "$target"; else mount -o bind,ro "$source" "$target"; fi
done
for path in /usr /bin /sbin /lib /lib64 /etc $needed; do
  if [ -d "$path" ]; then mkdir -p "$root$path"; mount -o bind,ro "$path" "$root$path"; fi
done
mount --bind "$hosts" "$root/etc/hosts"
mount -o remount,ro "$root"
exec chroot --userspec={USER}:{USER} --groups= "$root" env -i PATH="{PATH}" "$@"
"""


def why_not() -> str | None:
    """Return a sentence that says why this machine cannot run containers, or None if it can."""
    if (reason := namespaces.why_not(drops=False)) is not None:
        return reason
    if shutil.which("unshare") is None:
        return "the command unshare is missing: apt-get install util-linux"
    tried = subprocess.run(
        ["unshare", "--mount", "--pid", "--uts", "--fork", "mount", "-t", "tmpfs", "tmpfs", tempfile.gettempdir()],
        capture_output=True,
        text=True,
        check=False,
    )
    return None if tried.returncode == 0 else f"this machine makes no containers: {tried.stderr.strip()}"


class Container:
    """A container that is started again and again, each time as a new one with the same ``/data``."""

    def __init__(self, network: Namespaces, name: str, folder: Path, *, hosts: Path) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        self._network = network
        self._root, self._data = folder / f"{name}-root", folder / f"{name}-data"
        self._hosts = hosts
        self._process: subprocess.Popen[bytes] | None = None
        for made in (self._root, self._data):
            made.mkdir()
        # Owner and mode as Kubernetes sets them on a volume with fsGroup.
        os.chown(self._data, 0, USER)
        self._data.chmod(0o2775)

    def start(
        self,
        *arguments: str,
        host: str | None = None,
        program: Sequence[str] = RAFTKIT,
        files: Mapping[str, Path] | None = None,
    ) -> None:
        """Start ``program`` with these arguments in a new container. ``files`` are mounted by their path in the
        container; only ``/tmp`` is writable."""
        assert self._process is None, f"{self.name} runs already"
        needed = {sys.prefix, sys.base_prefix, *(path for path in sys.path if os.path.isdir(path))}
        needed |= {str(Path(__file__).resolve().parents[3]), *map(os.path.realpath, needed)}
        setup = [
            self._root,
            self._data,
            " ".join(f"{source}:{target}" for target, source in (files or {}).items()),
            self._hosts,
            host or secrets.token_hex(6),
            " ".join(sorted(needed)),
        ]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [
                    *self._network.inside(self.name),
                    *("unshare", "--mount", "--pid", "--uts", "--fork"),
                    *("sh", "-c", SETUP, "sh", *map(str, setup)),
                    *(*program, *arguments),
                ],
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
            )

    def entrance(self) -> list[str] | None:
        """The command prefix that runs a program in this container; None until it has started, and after it ended."""
        if self._process is None or self._process.poll() is not None:
            return None
        for child in _children(self._process):
            process = Path(f"/proc/{child}")
            if (process / "root" / "data").exists() and process.stat().st_uid == USER:
                flags = f"--target={child} --mount --net --pid --uts --root --wd --setuid={USER} --setgid={USER}"
                return ["nsenter", *flags.split(), "env", "-i", f"PATH={PATH}"]
        return None

    def stop(self, *, kill: bool = False) -> int:
        """Stop process 1 with SIGTERM, as a container runtime does, or with SIGKILL if ``kill``. Returns its exit
        status."""
        process, self._process = self._process, None
        assert process is not None, f"{self.name} does not run"
        _signal_children(process, signal.SIGKILL if kill else signal.SIGTERM)
        try:
            return process.wait(60)
        except subprocess.TimeoutExpired:
            _signal_children(process, signal.SIGKILL)
            process.wait()
            raise

    def __enter__(self) -> Container:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._process is not None:
            self.stop(kill=True)


def _signal_children(process: subprocess.Popen[bytes], number: int) -> None:
    """Signal process 1 of the container. ``unshare --kill-child`` cannot end it, because it has changed its user."""
    for child in _children(process):
        os.kill(child, number)


def _children(process: subprocess.Popen[bytes]) -> list[int]:
    if process.poll() is not None:
        return []
    return [int(child) for child in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()]
