"""Code recognises some errors by their text, so rewording one can switch off a feature.

The statements that make and read such a text have the comment ``# parsed message`` above them. If a test here fails,
restore the words. Changing both sides is not enough if the other side may run an older release.
"""

import ast
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import msgspec
import pytest

import raftkit_cli
import raftkit_core
import raftkit_http
import raftkit_redis
import raftkit_sqlite

MARK = "# parsed message"

# For each purpose, the texts of the readers and then of the makers. {} is a field of an f-string, and * is any text.
MESSAGES = {
    "alarm about a second cluster": [
        ("raftkit_core/runtime/other_clusters.py", "belongs to cluster ({}), this node to ({})"),
        ("raftkit_core/runtime/other_clusters.py", "{} belongs to cluster {}, this node to {}"),
    ],
    "an older leader lacks an operation": [
        ("raftkit_core/node/cluster_admin.py", "unknown operation"),
        ("raftkit_http/client/base.py", "unknown operation"),
        ("raftkit_core/services/forwarding.py", "unknown operation {}"),
        ("raftkit_core/services/forwarding.py", "unknown operation {}: *"),
    ],
    "an older node lacks a route": [
        ("raftkit_http/client/base.py", "there is no "),
        ("raftkit_http/client/base.py", "is not offered here"),
        ("raftkit_http/routes/table.py", "there is no {}"),
        ("raftkit_http/routes/table.py", "{} is not offered here"),
    ],
    "an older node lacks a field": [("raftkit_http/client/base.py", "unknown field `{}`")],  # made by msgspec
    "an older node lacks queries in MessagePack": [
        ("raftkit_http/client/encoding.py", "query_b64"),
        ("raftkit_http/api/decode.py", "unknown query parameter {}"),
    ],
    "an older node lacks a group": [("raftkit_http/client/exchange.py", "no group ")],  # made before 0.1.16
    "a deploy is no overload": [
        ("raftkit_core/sessions/retry.py", "other stored types"),
        ("raftkit_core/services/classes/leader_runs/copy_keeper.py", "the leader {} has other stored types *"),
    ],
    "a URL is too long": [
        ("raftkit_http/client/exchange.py", "a line is too long"),
        ("raftkit_http/server/app.py", "a line is too long*"),
    ],
    "errors in the words of etcd": [
        ("raftkit_http/etcd/failures.py", "the If may change the key "),
        ("raftkit_http/etcd/failures.py", r"(a list of )?the If has \d+ "),
        ("raftkit_http/etcd/failures.py", r"the command takes \d+ bytes"),
        ("raftkit_core/kv/checks.py", "the If may change the key *"),
        ("raftkit_core/kv/checks.py", "the If has {} *"),
        ("raftkit_core/kv/checks.py", "a list of the If has {} *"),
        ("raftkit_core/services/writes.py", "the command takes {} bytes*"),
    ],
    "recover got the folder of another node": [
        ("raftkit_cli/subcommands/recover.py", "belongs to node"),
        ("raftkit_core/storage/identity.py", "* belongs to node *"),
        ("raftkit_core/storage/segments/store.py", "* belongs to node *"),
        ("raftkit_sqlite/session.py", "* belongs to node *"),
    ],
    "node rejoin got the folder of another node that runs": [
        ("raftkit_cli/node/set_aside.py", "held by *node *"),
        ("raftkit_core/storage/lock.py", "node {}, process *"),
    ],
    "node rejoin runs on another node too": [
        ("raftkit_cli/node/peers.py", "may be emptied too"),
        ("raftkit_core/services/autopilot/driver.py", "* may be emptied too"),
    ],
    "the target of a dry run is empty": [
        ("raftkit_core/offline/store.py", "there is no store of "),
        ("raftkit_core/offline/store.py", " is no database: "),
        ("raftkit_core/storage/segments/store.py", "there is no store of *"),
        ("raftkit_redis/session.py", "there is no store of *"),
        ("raftkit_sqlite/file_session.py", "there is no store of *"),
        ("raftkit_sqlite/schema.py", "{} is no database: *"),
    ],
    "the command line adds the addresses that it tried": [
        ("raftkit_cli/remote/client.py", "no node "),
        ("raftkit_http/client/retry.py", "no node answers*"),
        ("raftkit_http/client/watch.py", "no node serves*"),
    ],
    "the command line explains a refused token": [
        ("raftkit_cli/remote/client.py", "--token-file"),
        ("raftkit_http/server/access.py", "name its file: --token-file *"),
        ("raftkit_http/server/access.py", "name the file of a valid one: --token-file *"),
    ],
    "the command line fills in the id of a node": [
        ("raftkit_cli/invocation/failures.py", "rejoin ID;"),
        ("raftkit_cli/invocation/failures.py", "* member rejoin ID;*"),
    ],
    "a majority must confirm an error": [  # its readers compare with the same constant
        (
            "raftkit_core/system/outcomes.py",
            "this kind of error can depend on the host: a command must not do I/O or recurse deeply",
        ),
    ],
}


def texts_in(node):
    """Yield the string literals of a statement, without those of the statements nested in it."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.stmt):
                yield from texts_in(child)


@cache
def marked_statements():
    """Return the file and the string literals of each marked statement."""
    found = []
    for package in (raftkit_cli, raftkit_core, raftkit_http, raftkit_redis, raftkit_sqlite):
        folder = Path(package.__file__).parent
        for path in folder.rglob("*.py"):
            source = path.read_text(encoding="utf-8")
            if MARK not in source:
                continue
            file = path.relative_to(folder.parent).as_posix()
            statements = {each.lineno: each for each in ast.walk(ast.parse(source)) if isinstance(each, ast.stmt)}
            for number, line in enumerate(source.split("\n"), 1):
                if MARK in line:
                    assert number + 1 in statements, f"{file}:{number}: the mark must stand above a statement"
                    found.append((file, list(texts_in(statements[number + 1]))))
    return found


def matches(statement, file, pattern):
    marked_file, texts = statement
    return marked_file == file and any(fnmatchcase(text, pattern) for text in texts)


@pytest.mark.parametrize("purpose", MESSAGES)
def test_a_parsed_message_keeps_its_words_and_its_marks(purpose):
    for file, pattern in MESSAGES[purpose]:
        assert any(matches(each, file, pattern) for each in marked_statements()), f"{file} lacks a marked {pattern!r}"


def test_every_marked_statement_is_listed():
    listed = [place for places in MESSAGES.values() for place in places]
    assert [each for each in marked_statements() if not any(matches(each, *place) for place in listed)] == []


def test_msgspec_names_an_unknown_field_as_the_client_expects():
    class Request(msgspec.Struct, forbid_unknown_fields=True): ...

    with pytest.raises(msgspec.ValidationError, match="unknown field `revision`"):
        msgspec.json.decode(b'{"revision": 1}', type=Request)
