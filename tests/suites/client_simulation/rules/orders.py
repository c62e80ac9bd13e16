"""Commands that run on the leader have one history, whatever their methods do and whichever releases the nodes run.

The rules read what clients saw, and what the method ``place`` noted when it ran. They do not look at effects.
"""

from itertools import pairwise

from raftkit_core.errors import BadCommand, BadRequest, CommandRejected, Diverged, SerialReused
from suites.client_simulation.rules import Violation, rule
from suites.client_simulation.shop import MONEY, UNIT


def _books(history):
    """The reads that one cluster has answered."""
    return [call for call in history.of("books") if call.ok and history.cluster_at(call.called) == call.cluster]


@rule
def orders_have_one_history(history):
    """All nodes and all receipts agree on the order at each position, and each order has seen the one before."""
    first, refused = {}, {call.refused: call for call in history.of("sold_out")}
    for call in _books(history):
        for order in call.result[0]:
            known, witness = first.setdefault((call.cluster, order.position), (order, call))
            if known != order:
                raise Violation(f"two reads have other orders at one position: {known}, {order}", witness, call)
            # A recovery commits all of its survivor's log, also an attempt whose retry the lost majority has refused.
            if order.entry in refused and history.is_kept(refused[order.entry], call.cluster):
                raise Violation("an order that its method refused is in the books", refused[order.entry], call)
        for before, order in pairwise(call.result[0]):
            if (order.position, order.previous) != (before.position + 1, before.code):
                raise Violation(f"{order} was not computed on {before}", call)
    for call in history.of("place"):
        if call.ok and (call.cluster, call.result.position) in first:
            order, witness = first[call.cluster, call.result.position]
            if (order.entry, order.code) != (call.entry, call.result.code):
                raise Violation(f"a receipt is not that of {order}", call, witness)
            yield "receipts compared with the books"


@rule
def books_are_balanced(history):
    """No money appears or vanishes, and no node's damaged price gets into an order."""
    for call in _books(history):
        orders, money, _, _ = call.result
        if money != MONEY or any(order.unit != UNIT for order in orders):
            raise Violation("the books are wrong", call)
        yield "balanced books"


@rule
def only_damaged_nodes_diverge(history):
    for call in history.calls:
        if isinstance(call.error, Diverged) and "divergence" not in history.faults_between(
            call.called - 5, call.returned
        ):
            raise Violation("a node has diverged", call)
    yield "runs without divergence"


@rule
def timers_outlast_deploys(history):
    """Each timer of an order fires once, even if some leaders did not know its command."""
    for call in _books(history):
        _, _, pending, most_runs = call.result
        if most_runs > 1:
            raise Violation(f"a timer has fired {most_runs} times", call)
        if hasattr(call, "settled_up_to"):  # an order that was under way may have come later
            if any(position <= call.settled_up_to for position in pending):
                raise Violation(f"the timers of the orders {pending} have not fired", call)
            yield "closed books"


@rule
def orders_suit_every_release(history):
    """No release refuses the call of another, or takes a retry for another call. Only too large an effect fails."""
    for call in history.of("place"):
        is_refused = isinstance(call.error, BadCommand | BadRequest | CommandRejected | SerialReused)
        if hasattr(call, "is_retried") and call.error is not None:
            raise Violation("a session has not got the result of its first attempt", call)
        if getattr(call, "effect_fits", True):
            if is_refused:
                raise Violation("a valid order was refused", call)
        elif call.ok:
            raise Violation("an effect beyond the limit was accepted", call)
        yield "orders"


@rule
def leaders_waste_no_run(history):
    """Within a term, each run builds on the one before. So no call fails, or runs again, because of another call."""
    for earlier, later in pairwise(sorted(history.runs, key=lambda run: (run.process, run.term))):
        if (earlier.process, earlier.term) == (later.process, later.term):
            if later.previous != earlier.code and "overload" not in history.faults_between(earlier.time, earlier.time):
                raise Violation("a leader has thrown away a run, although it has stayed the leader", earlier, later)
            yield "successive runs"
