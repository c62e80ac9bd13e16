"""Stand-ins for ssh, scp, systemctl, useradd, pip and install.sh: ``python stand_ins.py PROGRAM WORDS``.

A machine is the folder ``$MACHINES/ADDRESS``, and ssh names it in ``$MACHINE``. A service is a real process, which
holds a lock on its log while it runs.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

if sys.platform != "win32":
    import fcntl

UNITS = "etc/systemd/system"
PATIENT = '\n[raft]\nelection_timeout_min_ms = "2s"\nelection_timeout_max_ms = "3s"\n'
"""Added to each node's settings, so that a loaded machine causes no elections."""


def on_machine(text):
    text = text.replace("sh /var/lib/raftkit/install.sh", "install_node").replace("/opt/raftkit/bin/", "")
    return re.sub(r"(?<=[ =])/(var/lib|etc)/", rf"{os.environ['MACHINE']}/\1/", text)


def ssh(host, *words):
    machine = Path(os.environ["MACHINES"], host.removeprefix("root@"))
    loopback = machine.name.replace("10.0.0.", "127.0.1.")
    os.environ["MACHINE"] = str(machine)
    os.environ["PATH"] = f"{machine}/site/bin:{os.environ['PATH']}"
    os.environ["PYTHONPATH"] = str(machine / "site")
    os.environ["UVICORN_HOST"] = loopback
    script = on_machine(" ".join(words)).replace("http://127.0.0.1", f"http://{loopback}")
    os.chdir(machine)
    command = [*os.environ.get(f"ENTER_{machine.name[-1]}", "").split(), "bash", "-c", script]  # its network namespace
    os.execvp(command[0], command)


def scp(*words):
    host, _, path = words[-1].removeprefix("root@").partition(":")
    os.execvp("cp", ["cp", *words[:-1], f"{os.environ['MACHINES']}/{host}{path}"])


def useradd(*words):
    """All services run as the user of the test."""


def pip(verb, *words):
    """Build or install only the last argument, which is the application."""
    if verb == "wheel":
        folder = words[words.index("-w") + 1]
        subprocess.run(["uv", "build", "--quiet", "--wheel", "--out-dir", folder, words[-1]], check=True)
    else:
        unpack(words[-1], Path(os.environ["MACHINE"]))


def unpack(wheel, machine):
    """Install ``wheel`` and its commands, without dependencies."""
    options = ["--quiet", "--no-config", "--no-deps", "--python", sys.executable, "--target", machine / "site"]
    subprocess.run(["uv", "pip", "install", *options, wheel], check=True)


def install_node():
    machine = Path(os.environ["MACHINE"])
    home = machine / "var/lib/raftkit"
    assert (home / "install.sh").exists()
    for wheel in (home / "dist").iterdir():
        if not wheel.name.startswith("raftkit_"):
            unpack(wheel, machine)
    with (home / "raftkit.toml").open("a") as settings:
        settings.write(PATIENT)
    (machine / UNITS / "raftkit.service").write_text((home / "raftkit.service").read_text())
    if user := os.environ.get("SERVICE_USER"):
        subprocess.run(["chown", "-R", f"{user}:{user}", home], check=True)  # as StateDirectory= does, only once
    systemctl("start", "raftkit")


def systemctl(verb, *words):
    machine = Path(os.environ["MACHINE"])
    unit = on_machine((machine / UNITS / f"{words[-1]}.service").read_text())
    log = machine / f"{words[-1]}.log"
    if verb in ("stop", "restart", "disable"):
        stop(log, signal.SIGTERM)
    if verb in ("start", "restart", "enable") and not is_running(log):
        start(unit, log)


def as_service_user(home):
    """The service may read everything, because Python may be in root's home. So check the owners of its files here."""
    if not (user := os.environ.get("SERVICE_USER")):
        return []
    assert [path for path in home.rglob("*") if path.stat().st_uid != int(user)] == []
    reading = "--inh-caps=+dac_read_search --ambient-caps=+dac_read_search --securebits=+no_setuid_fixup"
    return f"setpriv --reuid={user} --regid={user} --clear-groups {reading}".split()


def start(unit, log):
    """Start a service, and wait until it listens."""
    settings = dict(re.findall(r"(?m)^(\w+)=(.*)", unit))
    with log.open("w") as output:
        fcntl.flock(output, fcntl.LOCK_EX)
        process = subprocess.Popen(
            [*as_service_user(Path(settings["WorkingDirectory"])), *shlex.split(settings["ExecStart"])],
            cwd=settings["WorkingDirectory"],
            env=os.environ | dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", unit)),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    log.with_suffix(".pid").write_text(str(process.pid))
    wait_until(lambda: process.poll() is not None or re.search(r"n\d ready: |Uvicorn running", log.read_text()))
    assert process.poll() is None, log.read_text()


def stop(log, how):
    if is_running(log):
        os.kill(int(log.with_suffix(".pid").read_text()), how)
        wait_until(lambda: not is_running(log))


def is_running(log):
    with log.open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the service has not started or stopped"
        time.sleep(0.05)  # polls a real process


PROGRAMS = {program.__name__: program for program in (ssh, scp, useradd, pip, install_node, systemctl)}


def write_programs(folder):
    folder.mkdir()
    for name in PROGRAMS:
        (folder / name).write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, __file__, name])} "$@"\n')
        (folder / name).chmod(0o755)


if __name__ == "__main__":
    PROGRAMS[sys.argv[1]](*sys.argv[2:])
