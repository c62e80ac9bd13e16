"""Stored text does not depend on how Python or a library spells a value."""

import gc
from ipaddress import IPv6Address, ip_address, ip_interface, ip_network
from random import Random

import pytest
from in_folders import FAST, InFolders
from pydantic import AnyUrl, BaseModel, IPvAnyAddress, NameEmail

from raftkit_core import Replicated, command, query
from raftkit_core.errors import LevelMismatch
from raftkit_core.replicated.encoding import spelling, stored_form
from raftkit_core.replicated.encoding.datatypes import type_info
from raftkit_core.replicated.encoding.readers import Reader
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.encoding.spelling import Spelling, spelled, text_in, text_of

MAPPED = ip_address("::ffff:192.0.2.1")


@pytest.mark.parametrize(
    ("value", "text", "former"),
    [
        (MAPPED, "::ffff:192.0.2.1", "::ffff:c000:201"),
        (ip_address("::ffff:0:0%e"), "::ffff:0.0.0.0%e", "::ffff:0:0%e"),
        (ip_network("::ffff:0:0/96"), "::ffff:0.0.0.0/96", "::ffff:0:0/96"),
        (ip_interface("::ffff:1.2.3.4%e/100"), "::ffff:1.2.3.4%e/100", "::ffff:102:304%e/100"),
        (ip_network("fe80::%e/64"), "fe80::%e/64", None),
        (ip_address("::1.2.3.4"), "::102:304", None),
        (ip_address("1:0:0:2:0:0:3:4"), "1::2:0:0:3:4", None),
        (ip_address("10:0:2:3:4:5:6:0"), "10:0:2:3:4:5:6:0", None),
        (ip_interface("10.0.0.1/255.0.0.0"), "10.0.0.1/8", None),
        (NameEmail("a@b", "a@example.com"), '"a@b" <a@example.com>', None),
        (NameEmail("Zoë", "z@example.com"), "Zoë <z@example.com>", None),
    ],
    ids=str,
)
def test_the_spelling_is_pinned(value, text, former, monkeypatch):
    monkeypatch.setattr(type(value), "__str__", lambda self: "respelled")
    assert (text_of(value), text_in(Spelling.BEFORE_PYTHON_3_13, value)) == (text, former or text)


def test_every_pattern_of_zeros_is_spelled_as_0_1_24_does():
    chance = Random(1)
    for zeros in range(256):
        groups = [0 if zeros >> at & 1 else chance.choice([1, 0x10, 0xA00, 0xFFFF]) for at in range(8)]
        address = IPv6Address(b"".join(each.to_bytes(2) for each in groups))
        assert text_of(address) == str(address)


class Contact(BaseModel):
    address: IPvAnyAddress = MAPPED
    site: AnyUrl = AnyUrl("https://example.com/a")
    sender: NameEmail = NameEmail("Ann", "ann@example.com")


def respelled(old, new):
    contact = Contact(address=MAPPED, site="https://example.com/a", sender="Ann <ann@example.com>")
    encoded = stored_form.encode(contact)
    assert encoded.count(old) == 1
    return encoded.replace(old, new)


@pytest.mark.parametrize(("old", "new"), [(b"//example", b"//EXAMPLE"), (b"ann@example.com", b"ann@example.tes")])
def test_a_committed_value_keeps_the_text_that_another_library_has_stored(old, new):
    encoded = respelled(old, new)
    assert stored_form.encode(Reader(type_info(Contact), rules=Rules.ON_LEADER).read(encoded)) == encoded


def test_a_stored_address_of_e_mail_is_not_validated_again():
    contact = Reader(type_info(Contact)).read(respelled(b"ann@example.com", b"ann@my-pc.local"))
    assert contact.sender == NameEmail("Ann", "ann@my-pc.local")


class Mail(BaseModel):
    to: list[NameEmail | str]


@pytest.mark.parametrize("rules", [Rules.EXACT, Rules.ON_LEADER])
def test_a_text_beside_an_address_of_e_mail_stays_text(rules):
    mail = Mail(to=[NameEmail("Ann", "ann@example.com"), "sales", "a <b>"])
    read = Reader(type_info(Mail), rules=rules).read(stored_form.encode(mail))
    assert [(type(each), each) for each in read.to] == [(type(each), each) for each in mail.to]


def test_a_kept_text_goes_with_its_value():
    before = len(spelling._kept_texts)
    contact = Reader(type_info(Contact), rules=Rules.ON_LEADER).read(respelled(b"//example", b"//EXAMPLE"))
    assert len(spelling._kept_texts) == before + 1
    del contact
    gc.collect()
    assert len(spelling._kept_texts) <= before


class Login(BaseModel):
    address: IPvAnyAddress


class OnEveryNode(Replicated, name="logins/1", run_on="all"):
    last: dict[str, Login]

    @command
    def record(self, user: str, login: Login) -> None:
        self.last[user] = login

    @query
    def last_of(self, user: str) -> Login:
        return self.last[user]


class OnLeader(OnEveryNode, run_on="leader"):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("kind", [OnEveryNode, OnLeader])
async def test_a_snapshot_of_an_older_python_with_the_same_layout_raises_no_alarm(kind, tmp_path):
    async with InFolders(tmp_path, 1, settings=FAST, state_machine=kind) as cluster:
        with spelled(Spelling.BEFORE_PYTHON_3_13):
            await cluster.start_all()
            await kind(await cluster.initialize(), timeout=30).record("a", Login(address=MAPPED))
            await cluster.stop("n1")
        assert b"::ffff:c000:201" in (tmp_path / "n1/snapshots/current.snapshot").read_bytes()
        raft = await cluster.start("n1")
        await kind(raft, timeout=30).record("a", await kind(raft, timeout=30).last_of("a"))
        assert (await raft.status()).diverged == []
        await cluster.stop("n1")
        assert b"::ffff:192.0.2.1" in (tmp_path / "n1/snapshots/current.snapshot").read_bytes()


@pytest.mark.slow
async def test_an_edit_from_text_to_an_address_may_not_respell_it(tmp_path):
    class TextLogin(BaseModel):
        address: str

    class WithText(Replicated, name="logins/1"):
        last: dict[str, TextLogin]

        @command
        def record(self, text: str) -> None:
            self.last["a"] = TextLogin(address=text)

    async with InFolders(tmp_path, 1, settings=FAST, state_machine=WithText) as cluster:
        await cluster.start_all()
        await WithText(await cluster.initialize(), timeout=30).record("::ffff:c000:201")
        await cluster.stop("n1")
        with pytest.raises(LevelMismatch, match="'::ffff:c000:201' would become"):
            await cluster.start("n1", options={"state_machine": OnLeader})
