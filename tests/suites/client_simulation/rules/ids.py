"""An id of one cluster means nothing in another. ``rules/locks.py`` judges fencing tokens.

A call with ``issued`` has got an id, and one with ``uses`` presents the id of that earlier call.
"""

from suites.client_simulation.rules import Violation, rule


@rule
def ids_are_issued_once(history):
    first = {}
    for call in history.having("issued"):
        kind, value = call.issued
        if first.setdefault(call.issued, call) is not call:
            raise Violation(f"the {kind} {value} was issued twice", first[call.issued], call)
        if isinstance(value, int) and not 0 < value < 2**53:
            raise Violation(f"the {kind} {value} is not between 0 and 2**53", call)
        yield "ids"


@rule
def ids_of_other_clusters_are_refused(history):
    """A restored or recovered cluster keeps the leases and receipts in its data, but not the sessions."""
    for call in history.having("uses"):
        issuing = call.uses
        is_session = issuing.what == "open_session"
        if call.cluster != issuing.cluster and (is_session or not history.descends(call.cluster, issuing.cluster)):
            if call.ok and call.result is not False:
                raise Violation("a cluster has accepted the id of another", issuing, call)
            yield "ids of other clusters"


@rule
def clients_stay_with_their_cluster(history):
    for call in history.of("visit"):
        if call.ok and call.result != call.wanted:
            raise Violation("another cluster has served a call", call)
        yield "visits"
