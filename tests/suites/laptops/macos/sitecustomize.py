"""An imitation of macOS for Python on Linux. With this folder in PYTHONPATH, it also reaches child processes.

It has the documented differences that raftkit can meet. It has no APFS, BSD network stack or BSD tools.
"""

import builtins
import ctypes.util  # noqa: F401
import errno
import fcntl
import io
import os
import resource
import selectors
import socket
import sys
import sysconfig
import time
from contextlib import suppress
from types import SimpleNamespace
from weakref import WeakSet

# These choose their native parts at import, so they must still see Linux.
sysconfig.get_config_vars()
with suppress(ImportError):
    import psutil  # noqa: F401
del sys.modules["tempfile"]  # ctypes.util has imported it, but it must see macOS

sys.platform = "darwin"
sys.modules["_scproxy"] = SimpleNamespace(_get_proxies=dict, _get_proxy_settings=lambda: {"exclude_simple": False})

ONLY_ON_LINUX = {
    fcntl: "F_GETPIPE_SZ F_SETPIPE_SZ",
    os: """O_DIRECT O_NOATIME O_PATH O_TMPFILE copy_file_range eventfd fdatasync getxattr listxattr memfd_create
        pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity setns setxattr splice
        unshare""",
    resource: "RUSAGE_THREAD prlimit",
    socket: "SO_PEERCRED TCP_CONGESTION TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}
MISSING_PATHS = ("/dev/full/", "/dev/shm/", "/etc/machine-id/", "/proc/", "/sys/")
SOCKET_PATH_MAX = 103
OPEN_FILES = 256

linux = SimpleNamespace(fcntl=fcntl.fcntl, fsync=os.fsync, readlink=os.readlink, bind=socket.socket.bind)


def error(number, *path):
    return OSError(number, os.strerror(number), *path)


def control_file(file, command, argument=0):
    if command == fcntl.F_FULLFSYNC:
        linux.fsync(file)
        return 0
    if command == fcntl.F_GETPATH:
        return linux.readlink(b"/proc/self/fd/%d" % file).ljust(len(argument), b"\0")
    return linux.fcntl(file, command, argument)


class HidingPaths:
    """A function of paths for which ``MISSING_PATHS`` do not exist. psutil sees them: on a Mac it needs none."""

    def __init__(self, function):
        self.__wrapped__, self.__name__ = function, function.__name__
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if function in functions:
                functions.add(self)

    def __call__(self, *arguments, **options):
        path = os.fsdecode(arguments[0]) if arguments and isinstance(arguments[0], str | os.PathLike) else ""
        if self.__name__ == "readlink" and path.startswith("/dev/fd/"):
            raise error(errno.EINVAL, path)
        if f"{path}/".startswith(MISSING_PATHS) and not is_called_by_psutil():
            raise error(errno.ENOENT, path)
        return self.__wrapped__(*arguments, **options)


def is_called_by_psutil():
    frame = sys._getframe()
    while frame is not None and frame.f_globals.get("__package__") != "psutil":
        frame = frame.f_back
    return frame is not None


class Kqueue(selectors.EpollSelector):
    """A selector that is closed in a forked child."""

    instances = WeakSet()  # noqa: RUF012

    def __init__(self):
        super().__init__()
        self.instances.add(self)

    @classmethod
    def close_all(cls):
        for each in cls.instances:
            each._selector.close()


def bind(sock, address):
    if sock.family == socket.AF_UNIX:
        path = os.fsencode(address)
        if path[:1] == b"\0":
            raise error(errno.ENOENT)
        if len(path) > SOCKET_PATH_MAX:
            raise error(errno.ENAMETOOLONG)
    elif address[0] != "127.0.0.1" and address[0].startswith("127."):
        raise error(errno.EADDRNOTAVAIL)
    linux.bind(sock, address)


for module, names in ONLY_ON_LINUX.items():
    for name in vars(module).keys() & names.split():
        delattr(module, name)
os.process_cpu_count = os.cpu_count  # as os defines it where sched_getaffinity is missing
vars(fcntl).update(F_GETPATH=50, F_FULLFSYNC=51, fcntl=control_file)
for name in ("listdir", "lstat", "open", "readlink", "scandir", "stat"):
    setattr(os, name, HidingPaths(getattr(os, name)))
builtins.open = io.open = HidingPaths(io.open)
selectors.DefaultSelector = Kqueue
os.register_at_fork(after_in_child=Kqueue.close_all)
socket.socket.bind = bind

if not os.environ.get("INHERITS_FILE_LIMIT"):
    os.environ["INHERITS_FILE_LIMIT"] = "1"
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
