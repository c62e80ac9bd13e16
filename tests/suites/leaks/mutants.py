"""Leaks that releases have had. Each function brings one back, and returns the cycle that must find it."""

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.running.state import State
from raftkit_core.runtime.peers import PeerTable
from raftkit_http.protocol.tls import TlsContexts


def former_state_stays():
    State.retire = lambda state: None
    return "memory:class_installs"


def clients_of_former_members_stay():
    PeerTable.retire_others = lambda table, nodes, also: None
    return "memory:new_members"


def one_refusal_is_raised_again():
    read, refusals = TlsContexts._read, []

    def read_or_raise_the_first_refusal(contexts):
        try:
            read(contexts)
        except ConfigError as error:
            refusals[:] = refusals or [error]
        else:
            return
        raise refusals[0]

    TlsContexts._read = read_or_raise_the_first_refusal
    return "http:refused_reloads"


MUTANTS = {
    each.__name__: each for each in (former_state_stays, clients_of_former_members_stay, one_refusal_is_raised_again)
}
