"""Whatever call the newest release accepted gives an equal result today. ``same_calls.py`` makes the calls."""

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import clean_commands
import pytest
from broken_on_purpose import is_listed
from lookalikes import TEXTS
from old_version import NEWEST

pytestmark = [pytest.mark.released, pytest.mark.timeout(400)]

HERE = Path(__file__).parent
SHARED = r"session\.|leadership\.|admin\.|trigger\.transfer_leader"
"""These have the methods of the connection itself, or of each other."""
RUNS = {
    "opening": ("opening", ""),
    "leader": ("leader", f"^(?!{SHARED})"),
    "Client": ("Client", f"^(?!{SHARED})"),
    "SyncClient": ("SyncClient", f"^(?!{SHARED})"),
    "all of follower": ("follower", ""),
    "all of SyncRaft": ("SyncRaft", ""),
    "rest of leader": ("leader", SHARED),
    "rest of Client": ("Client", SHARED),
    "rest of SyncClient": ("SyncClient", SHARED),
    "all of Client+retries": ("Client+retries", ""),
    "all of SyncClient+retries": ("SyncClient+retries", ""),
}


def outcomes(python, arguments, seconds):
    support = str(HERE.parent / "support")
    command = python, HERE / "same_calls.py", *arguments
    return json.loads(clean_commands.run(*command, cwd=HERE, seconds=380, PYTHONPATH=support, CALL_SECONDS=seconds))


def both_outcomes(older, newer, *arguments):
    with ThreadPoolExecutor() as pool:
        return pool.map(outcomes, (older, newer), [arguments] * 2, ("2", "30"))


def is_kept(before, after):
    """A record may gain fields, and a refused item of a list may succeed."""
    if isinstance(before, dict) and list(before) == ["error"]:
        return True
    if isinstance(before, dict) and isinstance(after, dict):
        return all(name in after and is_kept(each, after[name]) for name, each in before.items())
    if isinstance(before, list) and isinstance(after, list):
        return len(before) == len(after) and all(map(is_kept, before, after))
    return before == after


def broken_calls(before, after):
    accepted = {call: outcome for call, outcome in before.items() if "error" not in outcome}
    assert len(accepted) > len(before) / 4
    return {call: (each, after.get(call)) for call, each in accepted.items() if not is_kept(each, after.get(call))}


def texts_that_differ(found):
    """The calls in which a subclass of ``str`` has another outcome than plain text."""
    pattern = re.compile(rf"(.*?=)(.*:)?({'|'.join(map(re.escape, TEXTS))})\)")
    plain = {call: found[f"{match[1]}plain)"] for call in found if (match := pattern.fullmatch(call))}
    assert plain
    return {call: (each, found[call]) for call, each in plain.items() if each != found[call]}


@pytest.mark.thorough(unless="-Client$")
@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize("version", [NEWEST])
def test_accepted_calls_give_equal_results_and_text_is_text(version, old_python, run):
    def differences(kind, pattern):
        before, after = both_outcomes(old_python, sys.executable, kind, pattern)
        broken = broken_calls(before, after)
        unexpected = {call: broken[call] for call in broken if not is_listed("calls", call)}
        return unexpected, after

    kind, pattern = RUNS[run]
    broken, after = differences(kind, pattern)
    texts = texts_that_differ(after)
    if names := {re.escape(call.partition("(")[0]) for call in (*broken, *texts)}:
        # The nodes run in real time, so a busy machine can change an outcome. A regression repeats.
        broken_again, after = differences(kind, rf"^\.?({'|'.join(names)})$")
        assert {call: broken[call] for call in broken.keys() & broken_again.keys()} == {}
        assert not texts or texts.keys().isdisjoint(texts_that_differ(after)), texts


@pytest.mark.parametrize(
    ("kind", "pattern", "call"),
    [
        ("opening", "open_raft", "open_raft(initial_cluster=value:peer:tomlkit.String)"),
        ("leader", "kv_get$", "kv_get(key=None)"),
    ],
)
def test_the_comparison_finds_what_0_1_21_broke(python_0_1_20, python_0_1_21, kind, pattern, call):
    assert call in broken_calls(*both_outcomes(python_0_1_20, python_0_1_21, kind, pattern))
