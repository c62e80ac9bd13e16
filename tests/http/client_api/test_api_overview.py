"""``/v1/cluster``, ``/v1/events`` and the page that shows them."""

import asyncio
import base64
import hashlib
import re
from typing import Any

from raftkit_core.admin.health import CONTACT_MS
from raftkit_core.types.kv import Put
from raftkit_http.routes.ui import page


async def test_the_cluster_route_returns_every_member_a_verdict_and_the_next_step(api_node: Any) -> None:
    async with api_node() as node:
        await node.add_voters("n2", "n3")
        await node.cluster.applied(node.raft.metrics().value.last_applied.index)
        await node.cluster.kill("n2")
        await node.raft.write_many([Put("a", b""), Put("b", b"")])
        await node.cluster.kill("n3")
        await asyncio.sleep(CONTACT_MS / 1000 + 0.01)
        status, document = await node.ask("GET", "/v1/cluster")
        data = document["data"]
        assert (status, document["schema"]) == (200, "raftkit.cluster/1")
        assert data["state"] == "no quorum"
        assert data["verdict"] == "1 of 3 voters answer, 2 needed; missing: n2, n3"
        assert data["next_step"] == (
            "start n2 or n3 with the data it had; if all nodes have moved: raftkit storage set-addresses --help; if a"
            " majority lost its data for good: raftkit recover --choose"
        )
        assert data["quorum"] == {"working": 1, "needed": 2, "voters": 3}
        assert [member["id"] for member in data["nodes"]] == ["n1", "n2", "n3"]
        assert data["nodes"][0]["status"]["role"] == "leader"
        assert data["nodes"][1]["status"] is None
        assert data["nodes"][1]["error"] == f"no node serves group 'default' at {node.cluster.address('n2').peer}"
        assert data["nodes"][1]["lag_entries"] == 2


async def test_events_are_filtered_by_number_and_an_invalid_filter_is_refused(api_node: Any) -> None:
    async with api_node() as node:
        first, second, *_, last = node.raft.events()
        _, document = await node.ask("GET", f"/v1/cluster?events_after=n1:{last.number - 1}")
        assert [event["number"] for event in document["data"]["nodes"][0]["events"]] == [last.number]
        _, document = await node.ask("GET", f"/v1/events?after={first.number}&limit=1")
        assert document["data"]["events"] == [
            {
                "number": first.number + 1,
                "at_ms": second.at_ms,
                "term": second.term,
                "kind": second.kind,
                "message": second.message,
            }
        ]
        for bad in ("n1", "n1:", "n1:-1", "n1:x", "%00:1", "n1:99999999999999999"):
            status, document = await node.ask("GET", f"/v1/cluster?events_after={bad}")
            assert (status, document["error"]["code"]) == (400, "BAD_REQUEST"), bad


async def test_the_ui_content_security_policy_allows_only_its_own_script_style_and_node(api_node: Any) -> None:
    async with api_node() as node, node.http.get(f"{node.url}/ui") as response:
        assert response.status == 200
        assert response.content_type == "text/html"
        policy = response.headers["Content-Security-Policy"]
        text = await response.text()
    for tag, directive in (("style", "style-src"), ("script", "script-src")):
        (content,) = re.findall(rf"<{tag}>(.*?)</{tag}>", text, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(content.encode()).digest()).decode()
        assert f"{directive} 'sha256-{digest}'" in policy
    assert "default-src 'none'" in policy
    assert "connect-src 'self'" in policy
    assert "unsafe" not in policy
    assert response.headers["X-Frame-Options"] == "DENY"


def test_the_ui_page_loads_no_external_resources() -> None:
    text = page()[0].decode()
    addresses = set(re.findall(r"https?://[\w./-]+", text))
    assert addresses == {"http://www.w3.org/2000/svg"}
    assert not re.search(r'\s(src|style|on\w+)=["\']', text)
    assert "innerHTML" not in text
    assert "localStorage" not in text
