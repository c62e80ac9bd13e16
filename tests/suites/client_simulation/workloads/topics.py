"""Topics, and the permanent keys of an expiring dict."""

import asyncio
from contextlib import aclosing
from math import inf

from raftkit_core.recipes import Counters, FellBehind, Topics
from suites.client_simulation.machines import Workshop

MAX_MESSAGES = 40
STALL_SECONDS = 30
TOPICS = ["busy"] * 6 + ["usual"] * 3 + ["rare"]


class ShortTopics(Topics[str]):
    max_messages: int = MAX_MESSAGES
    max_idle_topics: int = 4


class Newsroom(Workshop, name="workshop/1", run_on="leader"):
    news: ShortTopics
    files: Counters


async def publisher(user):
    """Some messages have a topic of their own, so that topics are forgotten."""
    news = Newsroom(user.client).news
    while True:
        await user.think(1)
        item = user.unique()
        topic = item if user.random.random() < 0.2 else user.random.choice(TOPICS)
        await user.call("publish", news.publish(topic, item), topic=topic, item=item)


async def subscriber(user):
    """Follow a topic until it falls behind. Now and then stall, or resume in a new subscription."""
    news, random = Newsroom(user.client).news, user.random
    while True:
        await user.think(1)
        topic = random.choice(TOPICS)
        if not (start := await user.call("cursor", news.cursor(topic))).ok:
            continue
        following = user.begin("subscribe", topic=topic, start=start, messages=[], is_waiting=True)
        cursor = start.result
        try:
            while True:
                async with aclosing(news.subscribe(topic, cursor)) as messages:
                    async for message in messages:
                        following.messages.append(message)
                        cursor = message.cursor
                        if random.random() < 0.05:
                            break
                following.is_waiting = False
                await asyncio.sleep(random.choice([0, 0, 1, STALL_SECONDS]))
                following.is_waiting = True
        except FellBehind:
            user.end(following)


async def filer(user):
    """Fill a prefix with keys that are written once, list it page by page, and clear it."""
    files, random = Newsroom(user.client).files, user.random

    async def listed(prefix):
        keys, after = [], None
        while page := await files.items(2, prefix=prefix, after=after):
            keys += [key for key, _ in page]
            after = keys[-1]
        return keys

    while True:
        prefix = f"{user.unique()}/"
        for name in random.sample("abcdefgh", 6):
            await user.think(3)
            key, ttl = prefix + name, random.choice([inf, inf, 1])
            writing = files.set(key, 1, ttl) if random.random() < 0.5 else files.increment(key, ttl=ttl)
            await user.call("file", writing, key=key, ttl=ttl)
            await user.call("list_files", listed(prefix), prefix=prefix)
        await user.call("clear_files", files.clear(prefix), prefix=prefix)
        await user.call("list_files", listed(prefix), prefix=prefix)
