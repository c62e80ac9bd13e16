"""``/ui`` in a real browser."""

import json
import struct
import zlib
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import field
from pathlib import Path
from typing import Any

import browser as ui
import pytest
from aiohttp import web
from grouped import opening
from held_places import fill_lines
from office import Office
from served_gateway import single_node

from raftkit_core import AutopilotPolicy, Config, Node, Raft, Replicated, command, index, open_raft
from raftkit_core.admin.tokens import new_token
from raftkit_core.errors import StorageFull
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import Put
from raftkit_core.types.security import Security
from raftkit_http.protocol.settings import Address
from raftkit_http.server.app import HttpServer

pytestmark = ui.MARKS
SCALE = 0.25


def pixels(png: bytes) -> tuple[int, int, Counter[bytes]]:
    """Width, height and how often each colour occurs, of an 8 bit RGB or RGBA picture without interlacing."""
    assert png[:8] == b"\x89PNG\r\n\x1a\n"
    at, data, header = 8, b"", b""
    while at < len(png):
        (size,) = struct.unpack_from(">I", png, at)
        name, content = png[at + 4 : at + 8], png[at + 8 : at + 8 + size]
        header, data = (content, data) if name == b"IHDR" else (header, data + content if name == b"IDAT" else data)
        at += 12 + size
    width, height, depth, kind = struct.unpack_from(">IIBB", header)
    assert depth == 8
    step = {2: 3, 6: 4}[kind]
    raw = zlib.decompress(data)
    found: Counter[bytes] = Counter()
    row, before = width * step, bytes(width * step)
    for line in range(height):
        start = line * (row + 1)
        before = unfiltered(raw[start], raw[start + 1 : start + 1 + row], before, step)
        found.update(before[x : x + 3] for x in range(0, row, step))
    return width, height, found


def unfiltered(kind: int, line: bytes, above: bytes, step: int) -> bytes:
    if kind == 0:
        return line
    if kind == 2:
        return bytes((a + b) & 255 for a, b in zip(line, above, strict=True))
    out = bytearray(line)
    for at in range(len(out)):
        left = out[at - step] if at >= step else 0
        if kind == 1:
            guess = left
        elif kind == 3:
            guess = (left + above[at]) // 2
        else:
            corner = above[at - step] if at >= step else 0
            guess = min((left, above[at], corner), key=lambda value: abs(left + above[at] - corner - value))
        out[at] = (out[at] + guess) & 255
    return bytes(out)


async def picture(page: Any, name: str, small: dict[str, bytes]) -> None:
    """Keep a scaled-down screenshot for ``check_pictures``."""
    await page.keep_screenshot(name.removesuffix(".png"))
    small[name] = await page.screenshot(SCALE)


def check_pictures(small: dict[str, bytes]) -> None:
    """Check that each screenshot is not blank, is as wide as the window, and has more than a few colours.

    This is slow, so do not call it while nodes run in this event loop.
    """
    for name, shot in small.items():
        width, height, colours = pixels(shot)
        assert width == (360 if "narrow" in name else 1200) * SCALE, name
        assert height > 500 * SCALE, name
        assert colours.most_common(1)[0][1] < 0.92 * sum(colours.values()), name
        assert len(colours) > 40, name


FITS = "return document.documentElement.scrollWidth <= window.innerWidth"
RED = """
const isRed = (colour) => {
  const [red, green, blue] = (colour.match(/[\\d.]+/g) || []).map(Number);
  return colour.startsWith('rgb') && red > 1.6 * green && red > 1.3 * blue;
};
const places = [...document.querySelectorAll('main *')].filter((each) => each.checkVisibility()).filter((each) =>
  [getComputedStyle(each), getComputedStyle(each, '::before')].some((style) =>
    [style.color, style.backgroundColor, style.borderTopColor, style.fill, style.stroke].some(isRed)));
return [...new Set(places.map((each) => each.closest('.member')?.querySelector('h3').innerText ?? each.outerHTML))];
"""
"""A script that lists what is red: the ids of members, and the markup of anything else."""


async def started(stack: AsyncExitStack) -> tuple[dict[str, Raft], dict[str, str]]:
    urls = dict(zip(["n1", "n2", "n3"], free_urls(3), strict=True))
    rafts = {
        name: await stack.enter_async_context(open_raft(name, storage="memory:", network=url))
        for name, url in urls.items()
    }
    await rafts["n1"].initialize({name: Node(url) for name, url in urls.items()})
    await rafts["n1"].wait(10).metrics(lambda m: m.current_leader is not None, "a leader")
    for number in range(30):
        await rafts["n1"].write(Put(f"k{number}", b"v"))
    return rafts, urls


@pytest.mark.thorough
async def test_the_page_shows_the_cluster_and_its_changes(monkeypatch) -> None:
    # The failure of n1 must not cancel the test.
    monkeypatch.setattr("raftkit_core.node.opening.CANCEL_DELAY_SECONDS", 600)
    small: dict[str, bytes] = {}
    async with AsyncExitStack() as stack:
        rafts, urls = await started(stack)
        page = await stack.enter_async_context(ui.browser())
        await page.size(1200, 900)
        await page.colours("light")
        await page.open(urls["n1"] + "/ui")
        await page.until("return document.getElementById('health').dataset.state === 'ok'", "a healthy cluster")
        assert await page.text("#health-state") == "Healthy"
        assert await page.text("#health-words") == "3 of 3 voters answer, tolerates 1 more failure."
        leader = rafts["n1"].current_leader()
        assert leader is not None
        assert await page.text("#f-leader") == leader
        voters = await page.run("return document.getElementById('f-quorum').parentNode.textContent")
        assert voters == "Voters up3 of 3"
        cards = await page.run("return [...document.querySelectorAll('.member')].map(card => card.innerText)")
        assert len(cards) == 3
        assert [("Leader" in card, "answers" in card) for card in cards] == [
            (name == leader, True) for name in sorted(rafts)
        ]
        await page.until("return document.querySelectorAll('#rate-chart .series').length", "a point on the chart")
        assert f"{leader} won the election and leads" in await page.text("#events")
        assert await page.run(FITS)
        assert await page.run(RED) == []
        await picture(page, "wide.png", small)
        # Holders and waiters appear; their names and values are text, never markup.
        assert await page.run("return document.getElementById('places').hidden")
        sessions = await fill_lines(rafts["n1"])
        await page.until("return document.getElementById('places-note').innerText.includes('16 held')", "the holders")
        assert "6 waiting · 10 of 13 names" in await page.text("#places-note")
        first = " ".join(f"session {session}" for session in sessions[:4])
        assert " ".join((await page.text("#lines tr")).split()) == f"lock/report {first} and 2 more"
        assert await page.run("return document.querySelectorAll('#lines img, #lines b').length") == 0
        # The Tab key reaches the controls in order, beginning with the skip link.
        for wanted in ("skip", "pause", "token-open"):
            await page.press("\ue004")
            assert wanted in await page.run("return document.activeElement.id || document.activeElement.className")
        await page.press("\ue007")
        assert await page.run("return document.getElementById('token-dialog').open")
        assert await page.run("return document.activeElement.id") == "token"
        await page.press("\ue00c")
        # In a narrow window with the dark scheme, nothing overflows.
        await page.size(360, 740)
        await page.colours("dark")
        assert await page.run(FITS)
        assert await page.run(RED) == []
        await picture(page, "narrow.png", small)
        # Stop a follower. The page learns of that through the node that serves it.
        gone = next(name for name in ("n3", "n2") if name != leader)
        await rafts[gone].shutdown()
        await page.until("return document.getElementById('health').dataset.state === 'warn'", "the loss of a node")
        assert f"{gone} does not answer" in await page.text("#health-words")
        assert await page.text("#health-next") == f"start {gone}"
        refused = "return document.querySelector('.member[data-state=down]').innerText.includes('connection refused')"
        await page.until(refused, "the reason")
        assert f"{gone} at {urls[gone]}: connection refused" in await page.text(".member[data-state=down] .trouble")
        assert await page.run(RED) == [gone]
        await page.size(1200, 900)
        await page.colours("light")
        await picture(page, "degraded.png", small)
        assert await page.console() == []
        # The serving node fails. The page shows the failure, and no longer shows the node as healthy.
        rafts["n1"].fail(StorageFull("no space is left"))
        await page.until(
            "return document.getElementById('health-state').innerText === 'n1 cannot answer'", "its failure"
        )
        assert "no space is left" in await page.text("#health-words")
        assert "live" not in await page.text("#pulse-text")
        assert await page.run("return 'stale' in document.querySelector('main').dataset")
        own = "return document.querySelectorAll('.member')[0].innerText"
        assert "cannot answer" in await page.run(own)
        # The serving node stops. The page reports that, and gives the addresses of the other nodes.
        await rafts["n1"].shutdown()
        await page.until(
            "return document.getElementById('health-state').innerText === 'n1 does not answer'", "the end of n1"
        )
        assert "no answer" in await page.run(own)
        links = await page.run("return [...document.querySelectorAll('#others a')].map(link => link.href)")
        still = next(name for name in ("n2", "n3") if name != gone)
        assert links == [urls[still] + "/ui", urls[gone] + "/ui"], "who answered last comes first"
        await picture(page, "gone.png", small)
    check_pictures(small)


class Shares(Replicated, run_on="leader"):
    owners: dict[int, int] = field(default_factory=lambda: {1: 0, 2: 4, 3: 4, 4: 4})
    by_share = index(owners, lambda among: 1 / among, unique=True)

    @command
    def divide(self, among: int) -> float:
        return 1 / among


@pytest.mark.thorough
async def test_the_page_and_the_metrics_show_the_methods_and_indexes() -> None:
    (url,) = free_urls(1)
    node = open_raft("n1", storage="memory:", network=url, state_machine=Shares, initial_cluster={"n1": Node(url)})
    async with ui.browser() as page, node as raft:
        await Shares(raft, timeout=30).divide(2)
        with pytest.raises(ZeroDivisionError):
            await Shares(raft, timeout=30).divide(0)
        await page.size(1200, 900)
        await page.open(url + "/ui")
        await page.until("return !document.getElementById('methods').hidden", "the methods")
        cells = await page.run("return [...document.querySelectorAll('#method-rows tr > *')].map(e => e.textContent)")
        assert cells[:4] == ["divide command", "2", "0", "1"]
        assert cells[-2] in ("loop", "thread")
        assert cells[-1].startswith("ZeroDivisionError at test_ui_in_chromium.py:")
        cells = await page.run("return [...document.querySelectorAll('#index-rows tr > *')].map(e => e.innerText)")
        assert cells == ["by_share on owners", "3", "2", "1", "n1"]
        await picture(page, "methods", {})
        await page.size(360, 800)
        await page.until(FITS, "a page that fits the window")
        metrics = await page.run("return fetch('metrics').then((response) => response.text())")
        for name, value in {"calls_total": 2, "failures_total": 1, "seconds_count": 2, "stuck": 0}.items():
            assert f'raftkit_method_{name}{{kind="command",method="divide"}} {value}.0' in metrics


@pytest.mark.thorough
async def test_the_page_shows_what_blocks_autopilot_and_who_is_refused() -> None:
    small: dict[str, bytes] = {}
    config = Config(election_timeout_min_ms=2000, election_timeout_max_ms=3000)
    urls = dict(zip(["n1", "n2", "n3", "web-1"], free_urls(4), strict=True))
    async with AsyncExitStack() as stack:
        page = await stack.enter_async_context(ui.browser())

        async def start(name: str, zone: str) -> Raft:
            joining = {"join": [urls["n1"]], "tags": {"zone": zone}, "config": config}
            return await stack.enter_async_context(open_raft(name, storage="memory:", network=urls[name], **joining))

        first, *_ = [await start(name, zone) for name, zone in (("n1", "a"), ("n2", "a"), ("n3", "b"))]
        found = [node for name in ("n1", "n2", "n3") for node in await first.admin.discover(urls[name])]
        await first.initialize({each.id: each.node for each in found})
        await page.size(1200, 900)
        await page.open(urls["n1"] + "/ui")
        await page.until("return document.getElementById('health').dataset.state === 'ok'", "a healthy cluster")
        assert await page.run("return document.getElementById('autopilot').hidden")
        await first.set_autopilot(AutopilotPolicy(5, ("n*",)))
        await start("web-1", "b")
        notes = "document.getElementById('autopilot-notes').textContent"
        await page.until(f"return /zone a would.*web-1 matches no pattern/.test({notes})", "the refusal", 30)
        assert (await page.text("#autopilot-step")).startswith("Waiting: the goal is 5 voters and the cluster has 3")
        assert await page.text("#autopilot-policy") == "keeps 5 voters · admits n* · replaces after 60.0 s"
        assert "zone a" in await page.text(".member-head")
        await picture(page, "autopilot", small)
        await page.size(360, 800)
        await page.until(FITS, "a page that fits the window")
        await picture(page, "autopilot-narrow", small)
        assert await page.console() == []
    check_pictures(small)


@pytest.mark.thorough
async def test_the_page_lets_the_user_choose_a_group(tmp_path: Path) -> None:
    urls = free_urls(1)
    async with ui.browser() as page, opening(tmp_path, urls, "east") as east, opening(tmp_path, urls, "größe") as other:
        await page.open(f"{urls[0]}/ui")
        for raft in (east, other):
            await raft.wait(30).any_leader()
        await page.until(f"return document.body.textContent.includes('{east.cluster_id}')", "the first group")
        await page.run(
            "const s = document.getElementById('group'); s.selectedIndex = 1;"
            "s.dispatchEvent(new Event('change', {bubbles: true}))"
        )
        await page.until(f"return document.body.textContent.includes('{other.cluster_id}')", "the chosen group")
        assert await page.run("return document.getElementById('group').selectedOptions[0].text") == "größe"
        assert await page.run("return document.title") == "group größe · default · raftkit"
        assert (await page.text("#health-words")).startswith("Group größe: 1 of 1 voters")
        await picture(page, "groups", {})
        await page.command("POST", "/back", {})
        await page.until(f"return document.body.textContent.includes('{east.cluster_id}')", "the first group again")
        assert await page.run("return document.getElementById('group').value") == "east"
        await page.open(f"{urls[0]}/ui?group=<b>west")
        await page.until("return document.getElementById('health').dataset.state === 'bad'", "the refusal")
        assert await page.text("#health-next") == "choose another group, or open another node"
        assert await page.run("return document.getElementById('group').selectedOptions[0].text") == "<b>west"
        await picture(page, "group-unknown", {})


@pytest.mark.thorough
async def test_the_page_shows_data_as_text(tmp_path: Path) -> None:
    (url,) = free_urls(1)
    token = new_token(tmp_path / "tokens", "backup", "backup")
    options = {"state_machine": Office, "security": Security(tokens=tmp_path / "tokens")}
    shown = "document.getElementById('data-value').textContent"
    async with ui.browser() as page, open_raft("n1", storage="memory:", network=url, **options) as raft:
        await raft.initialize({"n1": Node(url)})
        await Office(raft).book("<b>ann</b>")
        await page.open(f"{url}/ui")
        await page.until("return document.getElementById('token-dialog').open", "the dialog")
        await page.cdp("Input.insertText", text=token)
        await page.click("#token-form [type=submit]")
        await page.until("return !document.getElementById('data').hidden", "the section")
        await page.run("document.querySelector('#data summary').click()")
        await page.until("return document.getElementById('data').textContent.includes('bookings1')", "the counts")
        for key, seen in ("2", "no such key"), ("<b>1</b>", "<b>1</b>"), ("1", "<b>ann</b>"):
            await page.run("document.getElementById('data-key').value = arguments[0]", key)
            await page.run("document.querySelector('#data-form button').click()")
            await page.until(f"return {shown}.includes('{seen}')", seen)
        assert await page.run("return document.querySelectorAll('#data b').length") == 0
        await picture(page, "data", {})


ORDER = {"total": 2**60 + 1, "note": 'a "{b}", [c]: \\', "tags": [], "lines": {"9": [1, 2], "3": {}}}


class Orders(Replicated, run_on="leader"):
    by_customer: dict[str, dict[int, dict[str, Any]]]

    @command
    def fill(self) -> None:
        self.by_customer["a b"] = {7: ORDER, 8: {"note": "x" * 70_000}}


@pytest.mark.thorough
async def test_the_page_shows_the_code_reaches_nested_keys_and_indents_records() -> None:
    (url,) = free_urls(1)
    node = open_raft("n1", storage="memory:", network=url, state_machine=Orders, initial_cluster={"n1": Node(url)})
    shown = "return document.getElementById('data-value').textContent"
    async with ui.browser() as page, node as raft:

        async def enter(keys: str, seen: str) -> None:
            for key in f"{keys}\ue007":
                await page.press(key)
            await page.until(f"{shown}.startsWith('{seen}')", seen)

        await Orders(raft, timeout=30).fill()
        await page.size(1200, 900)
        await page.open(f"{url}/ui")
        await page.until("return !document.getElementById('data').hidden", "the section")
        assert await page.text(".member .code") == f"code {(await raft.status()).code}"
        await page.run("document.querySelector('#data summary').click()")
        await page.until("return !document.getElementById('data-form').hidden", "the form")
        await page.run("document.getElementById('data-key').focus()")
        await enter("a b", "this value takes more than")
        await enter("\ue0047", "{")
        assert await page.run(shown) == json.dumps(ORDER, indent=2)
        await picture(page, "nested.png", {})
        await enter("\ue004total", str(ORDER["total"]))
        await page.size(360, 800)
        await page.until(FITS, "a page that fits the window")
        await picture(page, "nested-narrow.png", {})


class Members(Replicated, run_on="leader"):
    mails: dict[int, str] = {7: "ann@example.org", 8: "bob@example.org"}  # noqa: RUF012
    by_mail = index(mails, lambda mail: mail)

    @command
    def leave(self, id: int) -> None:
        del self.mails[id]


@pytest.mark.thorough
async def test_the_page_looks_a_record_up_by_an_index() -> None:
    (url,) = free_urls(1)
    node = open_raft("n1", storage="memory:", network=url, state_machine=Members, initial_cluster={"n1": Node(url)})
    async with ui.browser() as page, node as raft:
        await raft.wait(60).any_leader()
        await page.open(f"{url}/ui")
        await page.until("return !document.getElementById('data').hidden", "the section")
        await page.run("document.querySelector('#data summary').click()")
        await page.until("return !document.getElementById('data-form').hidden", "the form")
        await page.run("document.getElementById('data-attribute').value = 'by_mail'")
        await page.run("document.getElementById('data-key').value = 'bob@example.org'")
        await page.run("document.querySelector('#data-form button').click()")
        await page.until("return document.getElementById('data-value').textContent", "the record")
        found = {"count": 1, "records": [{"key": 8, "value": "bob@example.org"}]}
        assert json.loads(await page.text("#data-value")) == found


EMBED = """
const outcome = (url) => new Promise((resolve) => {
  const element = Object.assign(document.createElement('object'), {data: url});
  element.onload = element.onerror = (event) => resolve(event.type);
  document.body.append(element);
});
return Promise.all(arguments[0].map(outcome));
"""
"""A script that embeds URLs, and says for each whether it has loaded."""


@pytest.mark.claim("threat-T26")
async def test_another_site_cannot_tell_which_keys_exist_but_its_links_work() -> None:
    async def links(_: web.Request) -> web.Response:
        text = f'<main><a href="{url}/ui">page</a> <a href="{url}/v1/kv?prefix=he">keys</a></main>'
        return web.Response(text=text, content_type="text/html")

    async def follow(text: str) -> None:
        await page.open(f"http://localhost:{site.port}/")
        link = await page.command("POST", "/element", {"using": "link text", "value": text})
        await page.command("POST", f"/element/{next(iter(link.values()))}/click", {})

    site = HttpServer(Address("127.0.0.1", 0))
    site.add_routes([web.get("/", links)])
    (url,) = free_urls(1)
    async with AsyncExitStack() as stack:
        page = await stack.enter_async_context(ui.browser())
        raft = await stack.enter_async_context(single_node(url))
        await raft.write(Put("here", b"1"))
        await site.start()
        stack.push_async_callback(site.close)
        await page.open(f"http://localhost:{site.port}/")
        assert await page.run(EMBED, ["/", "/missing"]) == ["load", "error"]
        for host in ("127.0.0.1", "localhost", "[::ffff:127.0.0.1]"):
            keys = [f"{url.replace('127.0.0.1', host)}/v1/kv/{key}" for key in ("here", "missing")]
            assert await page.run(EMBED, keys) == ["error", "error"], host
        await follow("keys")
        await page.until("return document.body.innerText.includes('\"here\"')", "the list of keys")
        await follow("page")
        await page.until("return document.querySelector('.member h3')?.innerText === 'n1'", "the member")
