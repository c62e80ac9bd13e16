"""A change of the tokens reaches every node that reads them, or the command says why it may not."""

import os
import shutil
import stat
import struct
import sys
import tempfile
import time
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.admin import tokens
from raftkit_core.admin.tokens import changing, new_token, read_tokens
from raftkit_core.clock import SystemClock
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.security import Security
from raftkit_http.peer import network

from .test_cli_last_resorts import soon
from .test_cli_rules_of_all_commands import SERVICE, as_root

OPERATOR = 54322
ACL = "system.posix_acl_access"
CHANGES = "new more --role read --show", "rotate app --show", "rotate app --finish", "revoke app"


def make_tokens(path, owner=None, mode=0o600):
    Path(path).parent.mkdir(exist_ok=True)
    for name in "app", "ops":
        new_token(Path(path), name, "admin")
    if owner is not None:
        os.chown(path, *owner)
    os.chmod(path, mode)


def names_in(path):
    return [token.name for token in read_tokens(Path(path)).tokens]


def access(path):
    found = os.stat(path)
    return found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)


@as_root
@pytest.mark.parametrize("folder_owner", [0, SERVICE, OPERATOR])
@pytest.mark.parametrize(
    "layout",
    [(0, 0, 0o644), (0, SERVICE, 0o640), (SERVICE, SERVICE, 0o600), (OPERATOR, SERVICE, 0o640), (OPERATOR, 0, 0o644)],
)
def test_every_change_keeps_the_owner_the_group_and_the_readers(raftkit, folder_owner, layout):
    make_tokens("etc/tokens", layout[:2], layout[2])
    Path("etc/raftkit.toml").touch()
    os.chown("etc", folder_owner, folder_owner)
    for change in CHANGES:
        assert "Warning" not in raftkit("token", *change.split(), "--tokens", "etc/tokens").stderr
        assert access("etc/tokens") == layout, change
    assert names_in("etc/tokens") == ["ops", "more"]


@as_root
@pytest.mark.parametrize(("mode", "group"), [(0o600, SERVICE), (0o640, 0)])
def test_a_file_that_only_root_could_read_goes_to_the_owner_of_its_folder(raftkit, mode, group):
    make_tokens("home/tokens", mode=mode)
    os.chown("home", SERVICE, SERVICE)
    assert raftkit("token", "revoke", "app", "--tokens", "home/tokens").stderr == ""
    assert access("home/tokens") == (SERVICE, group, mode)


@pytest.mark.parametrize(("has_new_secret", "roles"), [(True, ["read"]), (False, [])])
def test_the_end_of_a_rotation_widens_no_rights_in_a_copy(raftkit, has_new_secret, roles):
    new_token(Path("tokens"), "app", "write")
    before = Path("tokens").read_text()
    raftkit.json("token", "rotate", "app", "--show")
    Path("n1").mkdir()
    Path("n1/raftkit.toml").touch()
    text = Path("tokens").read_text() if has_new_secret else before
    Path("n1/tokens").write_text(text.replace("app write", "app read"))
    done = raftkit("token", "rotate", "app", "--finish")
    valid = read_tokens(Path("tokens")).tokens[0].digest
    assert [(each.role, each.digest) for each in read_tokens(Path("n1/tokens")).tokens] == [(r, valid) for r in roles]
    assert ("other rights" in done.stderr) != has_new_secret


@pytest.mark.slow
@pytest.mark.needs("owners and modes of files")
def test_tokens_and_certificates_keep_their_readers_but_secrets_stay_private(raftkit):
    raftkit.json("certs", "dev", "n1")
    make_tokens("tokens", mode=0o666)
    for name in "certs/n1.pem", "certs/n1.key":
        os.chmod(name, 0o644)
    raftkit.json("certs", "dev", "n1")
    raftkit.json("token", "new", "more", "--role", "read")
    assert [access(name)[2] for name in ("tokens", "certs/n1.pem")] == [0o644, 0o644]
    assert [access(name)[2] for name in ("certs/n1.key", "certs/ca.key", "more.token")] == [0o600] * 3


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: the ACLs of Linux")
def test_an_acl_is_kept_and_none_is_gained(raftkit):
    entries = (1, 6, -1), (2, 4, SERVICE), (4, 0, -1), (16, 4, -1), (32, 0, -1)  # setfacl -m u:SERVICE:r
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    for name in "with", "without":
        make_tokens(name, mode=0o640)
    os.setxattr("with", ACL, acl)
    os.setxattr(".", "system.posix_acl_default", acl)
    for name in "with", "without":
        raftkit.json("token", "revoke", "app", "--tokens", name)
    assert os.getxattr("with", ACL) == acl
    assert ACL not in os.listxattr("without")


@contextmanager
def as_operator(*groups):
    """The real user changes too, for ``os.access``."""
    former = os.getgroups()
    os.setgroups(groups)
    os.setresgid(OPERATOR, OPERATOR, 0)
    os.setresuid(OPERATOR, OPERATOR, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)
        os.setgroups(former)


@pytest.fixture
def shared_folder(raftkit):
    """A folder that other users can reach, unlike those of pytest."""
    if not hasattr(os, "setresuid"):
        pytest.skip("not applicable: this system lacks setresuid")
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        os.chmod(folder, 0o777)
        raftkit("token", "revoke", "imports")
        yield


@as_root
@pytest.mark.parametrize(
    ("before", "groups", "after", "warns"),
    [
        ((OPERATOR, SERVICE, 0o640), [SERVICE], (OPERATOR, SERVICE, 0o640), False),
        ((0, SERVICE, 0o640), [SERVICE], (OPERATOR, SERVICE, 0o640), False),
        ((SERVICE, SERVICE, 0o644), [], (OPERATOR, OPERATOR, 0o644), False),
        ((OPERATOR, SERVICE, 0o640), [], (OPERATOR, OPERATOR, 0o600), True),
        ((SERVICE, OPERATOR, 0o640), [], (OPERATOR, OPERATOR, 0o640), True),
    ],
)
def test_a_user_who_cannot_keep_the_readers_is_warned(raftkit, shared_folder, before, groups, after, warns):
    make_tokens("tokens", before[:2], before[2])
    with as_operator(*groups):
        done = raftkit("token", "revoke", "app")
    assert (done.exit_code, names_in("tokens"), access("tokens")) == (0, ["ops"], after)
    assert (f"chown {before[0]}:{before[1]} tokens && chmod 640 tokens" in done.stderr) == bool(done.stderr) == warns


@pytest.mark.needs("O_NOFOLLOW")
def test_own_links_are_followed_and_the_lock_is_that_of_their_target(raftkit, monkeypatch):
    make_tokens("etc/tokens")
    os.symlink("tokens", "etc/current")
    os.symlink("etc/current", "tokens")
    for change in CHANGES:
        assert "Warning" not in raftkit("token", *change.split()).stderr
    assert (os.readlink("tokens"), names_in("etc/tokens")) == ("etc/current", ["ops", "more"])
    monkeypatch.setattr(tokens, "FILE_LOCK_TIMEOUT", 0)
    with changing(Path("etc/tokens")):
        assert "another process" in raftkit("token", "revoke", "ops").stderr


@as_root
@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: elsewhere the folder's owner counts too")
@pytest.mark.parametrize("link_owner", [0, SERVICE])
def test_root_follows_only_its_own_link_in_the_folder_of_a_service(raftkit, link_owner):
    make_tokens("etc/tokens", mode=0o644)
    Path("home").mkdir()
    os.chown("home", SERVICE, SERVICE)
    os.symlink("../etc/tokens", "home/tokens")
    os.lchown("home/tokens", link_owner, link_owner)
    done = raftkit("token", "revoke", "app", "--tokens", "home/tokens")
    assert (done.exit_code, names_in("home/tokens"), access("home/tokens")[2]) == (0, ["ops"], 0o644)
    is_warned = f"{Path('etc/tokens').resolve()} is unchanged" in done.stderr
    assert ("app" in names_in("etc/tokens")) == is_warned == (link_owner == SERVICE)


@as_root
def test_a_link_into_a_read_only_folder_is_replaced_with_a_warning(raftkit, shared_folder):
    make_tokens("etc/tokens", mode=0o644)
    os.chmod("etc", 0o755)
    os.symlink("etc/tokens", "tokens")
    with as_operator():
        done = raftkit("token", "revoke", "app")
    assert (done.exit_code, names_in("tokens"), "etc/tokens is unchanged" in done.stderr) == (0, ["ops"], True)


def make_folders(*nodes):
    for node in nodes:
        Path(node).mkdir()
        Path(node, "raftkit.toml").touch()
        shutil.copy("tokens", node)


@pytest.mark.slow
def test_a_revocation_reaches_the_folders_of_node_init(raftkit):
    raftkit.json("token", "new", "app", "--role", "write")
    raftkit.json("node", "init", "n1=10.0.0.1", "n2=10.0.0.2")
    raftkit.json("token", "new", "later", "--role", "write")
    assert (
        raftkit("token", "revoke", "app").stderr == f"It is also revoked in {Path('n1/tokens')}, {Path('n2/tokens')}.\n"
    )
    assert names_in("n1/tokens") == names_in("n2/tokens") == ["ops"]
    assert raftkit.json("token", "revoke", "later")["data"]["copies"] == []


@pytest.mark.parametrize(("end", "changed"), [("--finish", ["before", "during"]), ("--cancel", ["during"])])
def test_the_end_of_a_rotation_reaches_the_copies(raftkit, end, changed):
    make_tokens("tokens")
    make_folders("before")
    raftkit.json("token", "rotate", "app")
    make_folders("during")
    assert raftkit.json("token", "rotate", "app", end)["data"]["copies"] == [str(Path(n, "tokens")) for n in changed]
    assert Path("before/tokens").read_text() == Path("during/tokens").read_text() == Path("tokens").read_text()


def test_a_copy_with_another_secret_or_with_damage_is_named_and_left_alone(raftkit):
    make_tokens("tokens")
    make_folders("damaged", "foreign", "n1", "open")
    Path("damaged/tokens").write_text("?")
    for name in "foreign", "open":
        Path(name, "tokens").unlink()
    make_tokens("foreign/tokens")
    done = raftkit("token", "revoke", "app", "--quiet")
    named = [Path(line.split()[1]).parent.name for line in done.stderr.splitlines()]
    assert (done.exit_code, named) == (0, ["damaged", "foreign"])
    assert (names_in("foreign/tokens"), names_in("n1/tokens")) == (["app", "ops"], ["ops"])


@pytest.mark.slow
@pytest.mark.parametrize("groups", [["default"], ["default", "east"], ["east", "west"]], ids="+".join)
@pytest.mark.thorough
def test_status_shows_a_file_that_no_node_could_reload_and_only_an_admin_sees_its_path(raftkit, monkeypatch, groups):
    monkeypatch.setattr(network, "RELOAD_INTERVAL", 0.02)
    monkeypatch.setattr(SystemClock, "monotonic", staticmethod(time.monotonic))  # the nodes run in threads
    path = Path("hash list")
    for role in "admin", "monitor":
        raftkit.json("token", "new", role, "--role", role, "--tokens", str(path))
    (url,) = free_urls(1)

    def status(role, *words):
        done = raftkit("status", "--token-file", f"{role}.token", *words, endpoint=url)
        assert done.exit_code == 0, done.stderr
        return done.stdout

    with ExitStack() as stack:
        for group in groups:
            options = {"network": url, "group": group, "security": Security(tokens=path)}
            raft = stack.enter_context(open_raft("n1", storage="memory:", **options))
            raft.initialize({"n1": Node(url)})
        assert "reload" not in status("admin")
        path.write_text("damaged")
        soon(lambda: "reload" in status("admin"), "the report")
        for role in "admin", "monitor":
            assert status(role).count("n1 cannot reload its tokens") == 1
            for text in status(role), status(role, "--json"):
                assert "cannot reload its tokens" in text
                assert (path.name in text) == (role == "admin")
