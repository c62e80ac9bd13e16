"""Module paths and names of earlier releases, and where they are now. ``raftkit_core.util.moved`` explains the rows."""

MOVED = {
    "raftkit_sqlite.kv_session:check_neighbours": "raftkit_sqlite.kv_rows:check_neighbours",
    "raftkit_sqlite.kv_session:check_row": "raftkit_sqlite.kv_rows:check_row",
    "raftkit_sqlite.kv_session:row_checksum": "raftkit_sqlite.kv_rows:row_checksum",
    "raftkit_sqlite.lock:Holder": "raftkit_core.storage.lock:Holder",
    "raftkit_sqlite.lock:LOCK_SUFFIX": "raftkit_core.storage.lock:LOCK_SUFFIX",
    "raftkit_sqlite.lock:NAME_WAIT_S": "raftkit_core.storage.lock:NAME_WAIT_S",
    "raftkit_sqlite.lock:service_in": "raftkit_core.storage.lock:service_in",
}
