"""Output that nobody reads does not block a node: lines beyond a buffer are dropped and counted."""

import os
import re
import subprocess
import sys
import urllib.request

import pytest
from waiting import until

from raftkit_cli.node import streams
from raftkit_cli.node.streams import DroppingWriter
from raftkit_core.testing.ports import free_urls

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.name != "posix", reason="needs the pipes of POSIX")]


def fill(descriptor):
    """Fill a pipe with empty lines."""
    os.set_blocking(descriptor, False)
    try:
        while True:
            os.write(descriptor, b"\n" * 4096)
    except BlockingIOError:
        os.set_blocking(descriptor, True)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_whole_lines_are_kept_up_to_the_capacity_and_the_rest_is_counted(monkeypatch, caplog, is_blocking):
    monkeypatch.setattr(streams, "BUFFER_BYTES", 40)
    source, sink = os.pipe()
    with open(source, "rb") as reader, open(sink, "wb"):
        fill(sink)
        os.set_blocking(sink, is_blocking)
        writer = DroppingWriter(sink, "stderr")
        for number in range(100):
            writer.write(b"%03d\n" % number)
        assert writer.dropped == 90
        lines = filter(bytes.strip, reader)
        assert [int(next(lines)) for _ in range(10)] == list(range(10))
        writer.drain(30)
        writer.write(b"later\n")
        assert next(lines) == b"later\n"
        writer.drain(30)
    assert [message.split(",")[0] for message in caplog.messages] == ["dropped 90 lines of stderr"]


def test_lines_for_a_closed_pipe_are_counted():
    source, sink = os.pipe()
    os.close(source)
    with open(sink, "wb"):
        writer = DroppingWriter(sink, "stdout")
        writer.write(b"one\ntwo\n")
        writer.drain(30)
    assert writer.dropped == 2


def test_the_last_line_before_a_crash_is_written():
    program = (
        "import os, sys; from raftkit_cli.node import streams; streams.WRITER_WAIT_SECONDS = 30;"
        "streams.unblock_streams(); print('last words', file=sys.stderr); os._exit(1)"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=False).stderr == b"last words\n"


@pytest.mark.parametrize("flags", [[], pytest.param(["--json"], marks=pytest.mark.process)])
@pytest.mark.thorough
def test_a_node_serves_counts_and_stops_while_its_output_is_not_read(raftkit, flags):
    program = (
        "from raftkit_cli.node import streams; streams.BUFFER_BYTES = streams.EXIT_SECONDS = 0;"
        "import runpy; runpy.run_module('raftkit_cli', run_name='__main__')"
    )
    (url,) = free_urls(1)
    words = ["node", "run", "--id", "n1", "--storage", "memory:", "--network", url, "--initial-cluster", f"n1={url}"]
    source, sink = os.pipe()
    fill(sink)
    with (
        open(source, "rb"),
        open(sink, "wb"),
        subprocess.Popen([sys.executable, "-c", program, *words, *flags], stdout=sink, stderr=sink) as node,
    ):
        try:
            until(lambda: raftkit("kv", "put", "key", "value", endpoint=url).exit_code == 0, "the node serves")
            with urllib.request.urlopen(f"{url}/metrics", timeout=30) as response:
                assert re.search(rb"^raftkit_log_lines_dropped_total [1-9]", response.read(), re.MULTILINE)
            node.terminate()
            assert node.wait(30) == 0
        finally:
            node.kill()
