"""Code reads an error's ``reason``, and not its words. But releases up to 0.1.19 know some errors only by their words.

If a message here has changed, restore it: an older node or client would lose a feature.
"""

import ast
import re
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec
import pytest

from raftkit_core.types.older_messages import reason_in

ROOT = Path(__file__).parents[3]
SOURCES = {path.as_posix().rpartition("/src/raftkit_")[2]: path for path in ROOT.glob("raftkit-*/src/**/*.py")}

# The file that makes each message, its text, and its reason. {} is a field of an f-string, and * is any text.
READ_BY_OLDER_RELEASES = [
    ("core/runtime/other_clusters.py", "{} belongs to cluster {}, this node to {}", "other_cluster"),
    ("core/services/forwarding.py", "unknown operation {}", "unknown_operation"),
    ("core/services/forwarding.py", "unknown operation {}: *", "unknown_operation"),
    ("core/services/classes/leader_runs/copy_keeper.py", "the leader {} has other stored types *", "deploy"),
    ("core/services/writes.py", "the command takes {} bytes*", "too_large"),
    ("core/services/autopilot/driver.py", "* may be emptied too", None),
    ("core/kv/checks.py", "the If may change the key *", "duplicate_key"),
    ("core/kv/checks.py", "the If has {} *", "too_many_operations"),
    ("core/kv/checks.py", "a list of the If has {} *", "too_many_operations"),
    (
        "core/system/outcomes.py",
        "this kind of error can depend on the host: a command must not do I/O or recurse deeply",
        None,
    ),
    ("http/routes/table.py", "there is no {}", "unknown_route"),
    ("http/routes/table.py", "{} is not offered here", "unknown_route"),
    ("http/api/decode.py", "unknown query parameter {}", "unknown_field"),
    ("http/server/app.py", "a line is too long*", None),
    ("http/server/access.py", "name its file: --token-file *", "unknown_token"),
    ("http/server/access.py", "name the file of a valid one: --token-file *", "unknown_token"),
]
READS_WORDS = re.compile(
    r"""["'] (not )?in \(?[\w.]*\b(message|hint)\b"""
    r"""|\b(message|hint)\.(starts|ends)with\(\(?["']|\.(search|match)\([\w.]+\.(message|hint)\)"""
)


def has_text(node, pattern):
    if isinstance(node, ast.JoinedStr):
        return fnmatchcase(
            "".join(each.value if isinstance(each, ast.Constant) else "{}" for each in node.values), pattern
        )
    return isinstance(node, ast.Constant) and fnmatchcase(str(node.value), pattern)


@pytest.mark.parametrize(("file", "pattern", "reason"), READ_BY_OLDER_RELEASES)
def test_a_message_that_older_releases_read_keeps_its_words_and_names_its_reason(file, pattern, reason):
    places = [tree := ast.parse(SOURCES[file].read_text(encoding="utf-8"))]
    if reason:
        calls = [each for each in ast.walk(tree) if isinstance(each, ast.Call)]
        places = [
            call
            for call in calls
            if any(each.arg == "reason" and has_text(each.value, reason) for each in call.keywords)
        ]
    assert any(has_text(node, pattern) for place in places for node in ast.walk(place))


def test_no_code_reads_the_words_of_a_message():
    assert all(map(READS_WORDS.search, ['"types" not in error.message', 'message.endswith("x")', "A.match(e.message)"]))
    texts = {name: path.read_text(encoding="utf-8") for name, path in SOURCES.items() if "/testing/" not in name}
    del texts["core/plugins/install_hints.py"]  # joins the commands that it has made itself
    assert [name for name, text in texts.items() if READS_WORDS.search(text)] == []


def test_msgspec_names_an_unknown_field_as_the_client_expects_of_an_older_node():
    class Request(msgspec.Struct, forbid_unknown_fields=True): ...

    with pytest.raises(msgspec.ValidationError) as raised:
        msgspec.json.decode(b'{"revision": 1}', type=Request)
    assert reason_in("BAD_REQUEST", str(raised.value)) == "unknown_field"
