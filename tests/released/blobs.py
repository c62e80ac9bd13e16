"""A plain state machine with values that JSON would change. Every release can import it."""

import msgspec

from raftkit_core.state_machine.simple import SimpleStateMachine


class Store(msgspec.Struct):
    blobs: dict[int, bytes]


class Find(msgspec.Struct):
    blob: bytes


class Blobs(SimpleStateMachine):
    name = "blobs/1"
    command_type = Store
    result_type = int
    query_type = Find
    state_type = dict[int, bytes]

    def __init__(self):
        self.blobs = {}

    def apply(self, command):
        self.blobs.update(command.blobs)
        return len(self.blobs)

    def query(self, query):
        return [number for number, blob in self.blobs.items() if blob == query.blob]

    def get_state(self):
        return self.blobs

    def set_state(self, state):
        self.blobs = state
