"""The example of docs/guides/topics.md sends a message from one web process to the browsers of another."""

from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest
from waiting import until

from suites.frameworks.example_shop import NODE, PAGE, SAVED, Shop

pytestmark = pytest.mark.frameworks


def next_event(stream):
    lines = iter(lambda: stream.readline().decode().rstrip("\n"), "")
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def test_a_browser_gets_each_message_once_from_either_process(tmp_path):
    shop = Shop(tmp_path)
    (tmp_path / "chat.py").write_text(dict(SAVED.findall(PAGE.with_name("topics.md").read_text()))["chat.py"])
    node = NODE.replace('.add("bolt", 6)', '.rooms.publish("lobby", "old")')
    (tmp_path / "node.py").write_text(shop.here(node.replace("inventory", "chat").replace("Inventory", "Chat")))

    def request(method, port, **options):
        browser = stack.enter_context(closing(HTTPConnection(shop.here(f"127.0.0.1:{port}"), timeout=30)))
        browser.request(method, "/rooms/lobby", **options)
        return stack.enter_context(browser.getresponse())

    with ExitStack() as stack:
        stack.enter_context(shop.node())
        first, _ = (stack.enter_context(shop.running(f"python chat_app.py {port}")) for port in (8000, 8001))
        until(lambda: shop.serves(8000) and shop.serves(8001))
        streams = [request("GET", port) for port in (8000, 8001)]
        assert [list(next_event(each)) for each in streams] == [["id"], ["id"]]
        assert request("POST", 8001, body="two\nlines").status == 204
        event, same = map(next_event, streams)
        assert event == same == {"id": event["id"], "data": '"two\\nlines"'}

        first.kill()
        request("POST", 8001, body="meanwhile")
        resumed = request("GET", 8001, headers={"Last-Event-ID": event["id"]})
        assert [next_event(resumed).get("data") for _ in range(2)] == [None, '"meanwhile"']

        behind = request("GET", 8001, headers={"Last-Event-ID": "5"})
        assert [next_event(behind).get("event") for _ in range(2)] == [None, "gap"]
