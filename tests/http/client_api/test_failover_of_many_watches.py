"""No one node has to resume all watches of a lost connection. ``test_channels.py`` shows it with servers."""

from raftkit_http.client.endpoints import Endpoints

A, B, C, D = (f"http://127.0.0.1:{port}" for port in range(1, 5))


def firsts(endpoints):
    orders = [endpoints.spread_order(A) for _ in range(4)]
    assert all(sorted(order) == sorted(endpoints.order()) for order in orders)
    return [order[0] for order in orders]


def test_only_configured_endpoints_that_have_not_failed_take_turns():
    endpoints = Endpoints([A, B, C])
    endpoints.prefer(D)
    assert firsts(endpoints) == [B, C, B, C]
    endpoints.failed(B)
    assert firsts(endpoints) == [C] * 4
    endpoints.failed(C)
    assert firsts(endpoints) == [D] * 4


def test_a_near_node_gets_all_watches():
    endpoints = Endpoints([C, A, B])
    endpoints.keep_to_first(True)
    assert firsts(endpoints) == [C] * 4


def test_a_watch_moves_other_calls_only_from_a_node_that_has_failed():
    endpoints = Endpoints([A, B, C])
    for endpoint in B, C:
        endpoints.answered(endpoint, 0, is_watch=True)
    assert endpoints.order() == [B, A, C]
    endpoints.failed(B)
    for endpoint in C, B:
        endpoints.answered(endpoint, 0, is_watch=True)
    assert endpoints.order() == [C, A, B]
