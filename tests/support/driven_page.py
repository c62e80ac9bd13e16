"""The status page in a browser whose clock moves only when the test says so."""

from contextlib import asynccontextmanager

from browser import Browser, browser
from waiting import eventually

CLOCK = """
(() => {
const real = {setTimeout: setTimeout.bind(window), fetch: fetch.bind(window)};
const timers = new Map(), start = Date.now();
let now = start, ids = 0, running = 0, held = [];
Date.now = () => now;
performance.now = () => now - start;
window.setTimeout = (run, ms) => { timers.set(++ids, {run, at: now + ms}); return ids; };
window.setInterval = (run, ms) => { timers.set(++ids, {run, at: now + ms, every: ms}); return ids; };
window.clearTimeout = (id) => timers.delete(id);
window.fetch = async (url, options) => {
  driver.requests.push(url);
  running += 1;
  let response, text;
  try {
    response = await real.fetch(url, options);
    text = await response.text();
  } finally { running -= 1; }
  if (driver.holds && url.startsWith(driver.holds)) {
    await new Promise((resolve, reject) => { held.push(resolve); options.signal.onabort = reject; });
  }
  return {status: response.status, json: async () => JSON.parse(text)};
};
const settle = async () => { do await new Promise((resolve) => real.setTimeout(resolve)); while (running); };
window.driver = {
  requests: [],
  holds: "",
  release() { driver.holds = ""; held.splice(0).forEach((resolve) => resolve()); return settle(); },
  skip(ms) { now += ms; timers.forEach((timer) => { timer.at += ms; }); },
  async advance(ms) {
    const end = now + ms;
    for (;;) {
      await settle();
      const [id, timer] = [...timers].sort((one, other) => one[1].at - other[1].at)[0] ?? [];
      if (!timer || timer.at > end) break;
      now = timer.at;
      if (timer.every) timer.at += timer.every; else timers.delete(id);
      timer.run();
    }
    now = end;
  },
};
})();
"""
FITS = "return document.documentElement.scrollWidth <= document.documentElement.clientWidth"


class DrivenPage(Browser):
    """Its requests take no time on its clock, so they never time out by themselves."""

    async def open(self, url):
        await super().open(url)
        await self.advance(0)

    async def click(self, selector):
        await super().click(selector)
        await self.advance(0)

    async def advance(self, seconds):
        """Run the timers of so many seconds, and wait for the responses to their requests."""
        for step in [5] * (seconds // 5) + [seconds % 5]:
            await self.run("return driver.advance(arguments[0])", step * 1000)

    async def advance_until(self, selector, text):
        """Poll until a visible element contains ``text``."""

        async def look():
            await self.advance(1)
            return any(text in each for each in await self.texts(selector))

        try:
            await eventually(look, 60)
        except TimeoutError:
            raise AssertionError(f"{text!r} did not come; the page says: {await self.text('main')}") from None

    async def skip(self, seconds):
        """Move the clock without running timers, as when a laptop sleeps."""
        await self.run("driver.skip(arguments[0])", seconds * 1000)

    async def hold(self, path):
        """Keep the responses for ``path`` from the page until ``release``."""
        await self.run("driver.holds = arguments[0]", path)

    async def release(self):
        await self.run("return driver.release()")

    async def take_requests(self):
        """The URLs that the page has asked for since the last call."""
        return await self.run("return driver.requests.splice(0)")

    async def enter_token(self, token):
        if not await self.texts("#token-dialog"):
            await self.click("#token-open")
        await self.cdp("Input.insertText", text=token)
        await self.click("#token-form [type=submit]")

    async def title(self):
        return await self.run("return document.title")

    async def markup(self):
        """All that the page holds, visible or not."""
        return await self.run("return document.title + document.body.outerHTML.replace(/<script>.*/s, '')")

    async def check_layout(self, name):
        """Check that the page fits a phone and a desktop, and that no figure is cut off or broken."""
        for width in (390, 1200):
            await self.size(width, 900)
            await self.run("dispatchEvent(new Event('resize'))")
            await self.keep_screenshot(f"{name}-{width}")
            assert await self.run(FITS), width
            broken = await self.run("""
                return [...document.querySelectorAll('dd')].filter((each) => each.scrollWidth > each.clientWidth
                  || each.clientHeight > 1.5 * parseFloat(getComputedStyle(each).lineHeight))
                  .map((each) => each.innerText)
            """)
            assert broken == [], width


@asynccontextmanager
async def driven_page():
    async with browser(DrivenPage) as page:
        await page.cdp("Page.addScriptToEvaluateOnNewDocument", source=CLOCK)
        await page.size(1200, 900)
        await page.colours("light")
        yield page
