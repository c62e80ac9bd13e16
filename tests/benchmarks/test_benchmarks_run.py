"""Every benchmark still runs and gives figures, at its smallest size. The figures themselves mean nothing here."""

import re
import shutil
import sys
from pathlib import Path

import clean_commands
import pytest

from benchmarks.__main__ import CASES
from benchmarks.baselines import postgres

pytestmark = pytest.mark.benchmarks

HERE = Path(__file__).parent
TOOLS = {
    "bench_against_commit --smoke --class HEAD": r"\d times HEAD",
    "bench_beside_writes --smoke": r"query: \d+ elections",
    "bench_cli_start --starts 1": r"\d ms",
    "bench_counter --smoke": r"\d times",
    "bench_counts --smoke --cpu --load alone": r"leader: CPU µs +\d",
    "bench_engine --seconds 0.01": r"256 +\d",
    "bench_plugin_secret 1": r"snapshot: [\d.]+ times",
    "bench_file_checks --smoke": r"64 callers, entries: .* times",
    "bench_named_queues --smoke": r"take, ack \| \d+ µs",
    "bench_overlapping_reports --smoke": r"\d+ elections; \d+ reports",
    "bench_peer_transport --mib 1 --appends 10": r"snapshot of 1 MiB .* ratio \d",
    "bench_redis_log --writes 10": r"256 +\d",
    "bench_retry_writes --rounds 1": r"one_thread: \d+ µs",
    "bench_run_on_leader rates --smoke": r"1 callers: \d",
    "bench_run_on_leader large texts --smoke": r"keys: longest step \d",
    "bench_shipped_program --smoke": r"backup, 2 MB, SyncClient: [\d.]+ s",
    "bench_snapshot_memory --mib 4": r"sent and restored +n2 +\d",
    "bench_sqlite_log --transactions 10": r"256 +\d",
}
"""The command line of each tool, and a part of its last result."""


def output_of(*arguments):
    pytest.importorskip("aetcd", reason="needs `uv run --group bench`")
    if not all(map(shutil.which, ("etcd", "h2load", "redis-server"))):
        pytest.skip("needs `apt-get install etcd-server nghttp2-client redis-server`")
    return clean_commands.run(sys.executable, "-m", *arguments, cwd=HERE.parent, seconds=170)


@pytest.mark.parametrize("case", [pytest.param(case, marks=[pytest.mark.short] * (case == "writes")) for case in CASES])
def test_a_published_case_gives_figures(case):
    if case == "postgres" and postgres.programs() is None:
        pytest.skip("needs `apt-get install postgresql`")
    table = output_of("benchmarks", "--smoke", "--case", case).partition(f"## {case}")[2]
    assert re.search(r"\| [\d.,]*[1-9][\d.,]* \|", table), table


@pytest.mark.parametrize("line", TOOLS)
def test_a_tool_gives_figures(line):
    output = output_of(*f"benchmarks.{line}".split())
    assert re.search(TOOLS[line], output), output


def test_no_tool_is_left_out():
    assert {line.split()[0] for line in TOOLS} == {path.stem for path in HERE.glob("bench_*.py")}
