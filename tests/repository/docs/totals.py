"""The table of ``docs/reference/reliability.md``, counted from what the release checks run."""

import re
import tomllib
from pathlib import Path

from selftest.mutants import score

ROOT = Path(__file__).resolve().parents[3]
RELEASE = ".ci/release"
SOAK = "tests/suites/faults/test_faults_soak.py"


def _number(file: str, before: str) -> str:
    """Return the one number in ``file`` that follows the text ``before``. Importing the suites would need their
    tools."""
    (digits,) = re.findall(rf"{re.escape(before)}([\d_]+)", (ROOT / file).read_text())
    return f"{int(digits):,}"


def _claims(name: str) -> int:
    sections = tomllib.loads((ROOT / f"tests/repository/claims/{name}.toml").read_text())
    return sum(map(len, sections.values()))


def render() -> str:
    engine = _number(RELEASE, "--ring engine --seeds ")
    nodes = _number(RELEASE, "--ring runtime --seeds ")
    power = _number(RELEASE, "--profile power --seeds ")
    damage = _number(RELEASE, "--profile damage --seeds ")
    clients = _number(RELEASE, "client_simulation --count ")
    soak = (ROOT / SOAK).read_text()
    kills, cuts = (sum(map(int, re.findall(rf"\({kind},.* (\d+)\),$", soak, re.M))) for kind in ("killed", "cut"))
    inputs = _number("tests/suites/fuzz/test_fuzz_decoders.py", "\nMANY = ")
    requests = _number("tests/suites/etcd/test_same_as_etcd.py", "\nFULL = ")
    openraft = _number("tests/repository/claims/test_claims.py", "for count in counts) == ")
    rows = [
        ("simulation of the Raft engine", f"{engine} seeds", "`engine-simulator`"),
        ("simulation of whole nodes", f"{nodes} seeds", "`node-simulator`"),
        ("simulation of power cuts", f"{power} seeds", "`power-simulator`"),
        ("simulation of flipped bits and deleted files", f"{damage} seeds", "`damage-simulator`"),
        ("simulation of clients", f"{clients} seeds", "`client-simulator`"),
        ("mutation testing", score.summary(score.load()).removesuffix("."), "`mutations`"),
        (
            "real processes on the segment log",
            f"{kills} kills and {cuts} power cuts of one node, a majority or all, both with keys and with a class",
            "`soak-keys`, `soak-class`",
        ),
        ("fuzzing", f"{inputs} damaged inputs for each decoder", "`fuzz`"),
        ("comparison with etcd", f"{requests} random requests for each key-value state machine", "`etcd`"),
        ("faults of disks, Redis and plugins", f"{_claims('faults')} kinds, each with tests", "several"),
        ("network faults and attacks", f"{_claims('threats')} kinds, each with tests", "several"),
        ("integration tests of openraft 0.9.22", f"a counterpart for each of the {openraft}", "several"),
    ]
    return "| check | amount | part |\n|---|---|---|\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows)
