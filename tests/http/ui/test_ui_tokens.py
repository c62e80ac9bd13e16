"""What ``/ui`` says about a token, and what it shows to each role."""

import os
from contextlib import asynccontextmanager, nullcontext
from datetime import UTC, datetime

import browser
import pytest
from driven_page import driven_page
from in_folders import InFolders
from office import Office
from waiting import eventually

from raftkit_core.admin.tokens import new_token, revoke_token
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.security import Security

pytestmark = browser.MARKS
NOT_ACCEPTED = "This token was not accepted: it is wrong, or was revoked."
PRIVATE = (
    "secret-lock",
    "secret-guest",
    "secret-cluster",
    "bookings",
    "won the election",
    f"pid {os.getpid()}",
)


@pytest.fixture
def tokens(tmp_path):
    made = {
        role: new_token(tmp_path / "tokens", role, role) for role in ("monitor", "read", "write", "backup", "admin")
    }
    return made | {"old": new_token(tmp_path / "tokens", "old", "read", expires=datetime(2020, 1, 2, tzinfo=UTC))}


@asynccontextmanager
async def opened(folder, *, has_lock=True):
    """The page of a node that needs a token, and has a booking and a lock."""
    options = {"state_machine": Office, "security": Security(tokens=folder / "tokens")}
    cluster = InFolders(folder, 1, urls=free_urls(1), settings={"cluster": "secret-cluster"}, **options)
    async with driven_page() as page, cluster:
        await cluster.start_all()
        raft = await cluster.initialize()
        await Office(raft).book("secret-guest")
        async with raft.lock("secret-lock") if has_lock else nullcontext():
            await page.open(f"{cluster.address('n1')}/ui")
            yield page, raft


async def revealed(page):
    markup = await page.markup()
    return tuple(text for text in PRIVATE if text in markup)


async def show_data(page, token):
    await page.enter_token(token)
    await page.click("#data summary")
    await page.advance_until("#data-sizes", "bookings")
    await page.click("#data-form button")


async def show_everything(page, token):
    await show_data(page, token)
    assert await revealed(page) == PRIVATE


@pytest.mark.thorough
async def test_a_refused_token_is_named_and_sent_only_once(tmp_path, tokens, caplog):
    async with opened(tmp_path) as (page, _):
        assert await page.text("#health-state") == "A token is needed"
        assert "monitor" in await page.text("#health-next")
        assert (await page.text("#token-why")).startswith("The role monitor is enough.")
        assert await page.texts("#token-error, #cluster") == []
        await page.enter_token("raftkit_wrong")
        assert await page.texts("#token-error, #health-words") == [NOT_ACCEPTED] * 2
        await page.check_layout("wrong-token")
        await page.click("#token-cancel")
        await page.advance(60)
        assert await page.texts("#token-dialog, #health-words") == [NOT_ACCEPTED], "the dialog stays closed"
        assert caplog.text.count("a wrong token from") == 1
        await page.enter_token(tokens["old"])
        expired = "This token was not accepted: the token 'old' expired at 2020-01-02 00:00:00 UTC."
        assert await page.text("#token-error") == expired
        await page.run("for (let at = 0; at < 40; at++) fetch('v1/groups', {headers: {Authorization: 'Bearer x'}})")
        await page.enter_token("raftkit_one_too_many")
        assert await page.text("#token-error") == NOT_ACCEPTED
        await page.enter_token(f" {tokens['monitor']} ")
        await page.advance_until("#health-state", "Healthy")
        assert await page.texts("#token-dialog") == []
        kept = await page.run("return [sessionStorage.length, localStorage.length, location.search]")
        assert kept == [0, 0, ""]
        assert tokens["monitor"] not in await page.markup()


async def test_a_token_with_a_foreign_character_is_not_taken_for_a_dead_node(tmp_path, tokens):
    token = tokens["monitor"]
    async with opened(tmp_path) as (page, _):
        for pasted, code in ((f"\u201c{token}\u201d", "U+201C"), (f"{token}\u200b", "U+200B"), ("é", "U+00E9")):
            await page.enter_token(pasted)
            assert f"it contains the character {code}." in await page.text("#token-error")
            assert await page.text("#health-state") == "A token is needed"


@pytest.mark.thorough
async def test_all_that_a_token_revealed_vanishes_with_it(tmp_path, tokens, caplog):
    async with opened(tmp_path) as (page, _):
        await show_everything(page, tokens["admin"])
        await page.hold("v1/cluster")
        await page.advance(1)
        await page.click("#token-open")
        await page.click("#token-clear")
        assert await revealed(page) == ()
        await page.release()
        assert await revealed(page) == (), "a response that was under way"
        assert await page.texts("#token-dialog, #health-state") == ["A token is needed"]

        await show_everything(page, tokens["admin"])
        await page.click("#pause")
        await page.enter_token(tokens["monitor"])
        assert await revealed(page) == ("secret-cluster", "won the election")

        await show_everything(page, tokens["admin"])
        revoke_token(tmp_path / "tokens", "admin")
        await page.advance_until("#token-error", NOT_ACCEPTED)
        assert await revealed(page) == ()


@pytest.mark.thorough
async def test_locks_and_data_are_offered_only_to_the_roles_that_may_see_them(tmp_path, tokens):
    async def has_lost_data():
        await page.advance(1)
        return not await page.texts("#data")

    wanted = {"monitor": [], "read": ["Locks"], "write": ["Locks"], "backup": ["Data"], "admin": ["Locks", "Data"]}
    async with opened(tmp_path) as (page, _):
        for role, panels in wanted.items():
            await page.enter_token(tokens[role])
            assert await page.text("#pulse-text") == "live"
            assert [text[:5] for text in await page.texts("#places-title, #data summary")] == panels, role
        await show_everything(page, tokens["admin"])
        file = tmp_path / "tokens"
        file.write_text(file.read_text().replace("admin admin ", "admin monitor "))
        await eventually(has_lost_data)
        assert await revealed(page) == ("secret-cluster", "won the election")


@pytest.mark.thorough
async def test_the_counts_of_data_follow_writes_and_cause_no_audit_lines_otherwise(tmp_path, tokens):
    async def recounts():
        await page.take_requests()
        await page.advance(25)
        return sum(url.startswith("v1/state?") for url in await page.take_requests())

    async with opened(tmp_path, has_lock=False) as (page, raft):
        await show_data(page, tokens["backup"])
        assert "bookings\t1 key" in await page.texts("#data-sizes tr")
        await Office(raft).book("bob")
        assert await recounts() == 1
        assert "bookings\t2 keys" in await page.texts("#data-sizes tr")
        assert "secret-guest" in await page.text("#data-value")
        await page.check_layout("data")
        await page.click("#data summary")
        await Office(raft).book("eve")
        assert await recounts() == 0
