"""The panel Data answers an operator's questions, follows the data, and opens with a secret."""

import asyncio
import secrets
import signal
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

import browser
import pytest
from click.testing import CliRunner
from driven_page import driven_page
from in_folders import InFolders

from raftkit_cli.main import cli
from raftkit_core import Replicated, Security, command, index
from raftkit_core.admin.tokens import new_token
from raftkit_core.recipes import Counters, NamedQueues, Topics, WorkQueue
from raftkit_core.testing.ports import free_urls

pytestmark = browser.MARKS


@dataclass
class Mail:
    to: str
    subject: str = "<b>hello</b>"


class Post(Replicated, name="post/1"):
    motto: str = "always"
    stamps: dict[str, int] = {}  # noqa: RUF012
    stamps_by_a_rather_long_name_of_an_index = index(stamps, lambda price: price)
    mails: WorkQueue[Mail]
    named: NamedQueues[Mail]
    news: Topics[str]
    hits: Counters

    @command
    def fill(self) -> None:
        self.stamps.update({f"s{number}": number for number in range(25)})
        for queue in self.mails, self.named:
            queue.put(Mail("dead@example.org"), max_attempts=1)
            queue.nack(queue.try_take().result().receipt, reason="no such user")
            queue.put(Mail("running@example.org"))
            queue.try_take(visibility_timeout=9000).result()
            queue.put(Mail("delayed@example.org"), delay=8000)
            queue.put(Mail("ready@example.org"))
        self.named.put(Mail("bulk@example.org"), queue="bulk")
        self.news.publish("sport", "a goal")
        self.hits.increment("ann", ttl=7000)
        self.at(self.now + timedelta(seconds=6000)).drop("s0")

    @command
    def drop(self, name: str) -> None:
        del self.stamps[name]


@asynccontextmanager
async def filled(folder, count=1, scheme="http", **options):
    urls = [each.replace("http", scheme) for each in free_urls(count)]
    async with driven_page() as page, InFolders(folder, count, urls=urls, state_machine=Post, **options) as cluster:
        await cluster.start_all()
        raft = await cluster.initialize()
        await Post(raft, timeout=30).fill()
        yield page, cluster, raft


async def open_data(page, url):
    await page.open(url)
    await page.click("#data summary")
    await page.advance_until("#data-sizes", "stamps")


async def listed(page, name, kind):
    await page.click(f"""[data-list='{{"name":"{name}","kind":"{kind}"}}']""")
    return await page.texts("#data-rows tr")


@pytest.mark.thorough
async def test_each_part_has_its_numbers_and_pages(tmp_path):
    async with filled(tmp_path) as (page, cluster, _):
        await open_data(page, f"{cluster.address('n1')}/ui")
        rows = [" ".join(each.split()) for each in await page.texts("#data-sizes th")]
        queues = ["named \u203a (no name)", "named \u203a bulk"]
        assert rows == ["motto", "stamps", "mails", "named", *queues, "news", "hits", "(timers)"]
        assert await page.texts("#data-sizes tr:nth-child(3) button") == ["1 ready", "1 delayed", "1 running", "1 dead"]
        assert await page.texts("#data-sizes code:not(:empty)") == ['"always"']
        for name in "mails", "named":
            for kind in "ready", "delayed", "running", "dead":
                first, *_ = await listed(page, name, kind)
                assert f'{{"to":"{kind}@example.org","subject":"<b>hello</b>"}}' in first
        assert "no such user" in first
        await page.check_layout("jobs")
        assert (await listed(page, "news", "messages"))[0].endswith("a goal")
        assert (await listed(page, "hits", "keys"))[0].startswith("ann\t1\tin 6")
        methods = [each.split("\t")[1] for each in await listed(page, "(timers)", "pending")]
        assert methods[:3] == ["drop", "hits._expire", "mails._make_ready"]
        assert len(await listed(page, "stamps", "keys")) == 20
        await page.click("#data-next")
        assert await page.texts("#data-rows tr") == [f"s{number}" for number in range(20, 25)]
        said = await asyncio.to_thread(CliRunner().invoke, cli, ["-e", cluster.address("n1"), "state"])
        assert "mails 1 ready, 1 delayed, 1 running, 1 dead" in " ".join(said.stdout.split())


@pytest.mark.thorough
async def test_the_screen_follows_a_deletion_a_restore_and_the_quorum(tmp_path):
    async with filled(tmp_path, 2) as (page, cluster, raft):
        await raft.admin.backup(tmp_path / "backup")
        await open_data(page, f"{cluster.address('n1')}/ui")
        await listed(page, "stamps", "keys")
        await page.click("[data-key=s7]")
        assert await page.text("#data-value") == "7"
        await Post(raft).drop("s7")
        await page.advance_until("#data-value", "no such key")
        assert "s7" not in await page.texts("#data-rows tr")
        await raft.admin.restore(tmp_path / "backup")
        await page.advance_until("#data-value", "7")
        await cluster.stop("n2")
        await page.advance_until("#data-note", "Cannot be read without a quorum")
        assert await page.texts("#data-sizes tr, #data-rows tr") == []


@pytest.mark.thorough
async def test_a_phone_shows_whole_names_and_all_numbers(tmp_path):
    async with filled(tmp_path) as (page, cluster, raft), raft.lock("x" * 200 + "a"), raft.lock("x" * 200 + "b"):
        await page.size(390, 900)
        await page.open(f"{cluster.address('n1')}/ui")
        await page.advance_until("#lines", "xb")
        is_cut = "each.scrollWidth > each.clientWidth || each.scrollHeight > each.clientHeight"
        assert not await page.run(f"return [...document.querySelectorAll('#lines p, .methods')].some(each => {is_cut})")
        assert (await page.texts("#index-rows td"))[0] == "25"
        await page.click("#pause")
        await page.advance(30)
        assert (await page.text("#health-words")).startswith("Paused: this was 3")
        assert await page.run("return getComputedStyle(document.getElementById('health')).opacity") != "1"


@pytest.mark.thorough
async def test_no_token_comes_back_with_the_page(tmp_path):
    token = new_token(tmp_path / "tokens", "admin", "admin")
    async with filled(tmp_path, security=Security(tokens=tmp_path / "tokens")) as (page, cluster, _):
        await page.open(url := f"{cluster.address('n1')}/ui")
        await page.enter_token(token)
        await page.advance_until("#health-state", "Healthy")
        await page.open(url.replace("127.0.0.1", "localhost"))
        await page.command("POST", "/back", {})
        await page.advance_until("#health-state", "A token is needed")


@pytest.mark.thorough
async def test_with_a_secret_the_command_serves_the_page(tmp_path):
    (file := tmp_path / "secret").touch(0o600)
    file.write_text(secrets.token_hex())
    async with filled(tmp_path, 2, "https", security=Security(secret_file=file)) as (page, cluster, _):
        line = "-m", "raftkit_cli", "-e", cluster.address("n1"), "--secret-file", file, "ui"
        pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
        serving = await asyncio.create_subprocess_exec(sys.executable, *line, **pipes)
        try:
            await open_data(page, (await serving.stdout.readline()).decode().strip())
            assert await page.texts(".member a, #token-open") == []
        finally:
            serving.send_signal(signal.SIGINT)
            _, said = await serving.communicate()
        assert (serving.returncode, b"rror" in said) == (0, False)
