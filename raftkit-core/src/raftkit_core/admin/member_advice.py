"""What the hints of nodes and of the command line advise for a member that has moved or lost its data."""

from raftkit_core.util.shell_words import shell_word

TLS_CHANGE_ADVICE = (
    "members with and without TLS cannot call each other; if this is a mistake, correct the address and [security];"
    ' to change all members, see "Turn on TLS" in the manual'
)


def lost_data_advice(node_id: str) -> str:
    return (
        "a program can remove it, add it and promote it, with change_membership and add_learner; or at a node that has"
        f" the data: raftkit member rejoin {node_id}"
    )


def moved_advice(node_id: str, listed: str, address: str, *, is_alone: bool = False) -> str:
    """For a node that is at ``address``, and ``listed`` elsewhere in the membership."""
    if not is_alone and {listed.partition(":")[0], address.partition(":")[0]} == {"http", "https"}:
        return f"the members call {node_id} at {listed}, but it is at {address}; {TLS_CHANGE_ADVICE}"
    return (
        f"the members call {node_id} at {listed}, but it is at {address}; if only {node_id} has moved, a program can"
        f" record that with change_membership(SetNodes(…)); or from any node: raftkit member rejoin {node_id} --url"
        f" {shell_word(address)}"
    )
