"""Module paths and names of earlier releases, and where they are now. ``raftkit_core.util.moved`` explains the rows."""

MOVED = {
    "raftkit_sqlite.kv_session:check_neighbours": "raftkit_sqlite.kv_rows:check_neighbours",
    "raftkit_sqlite.kv_session:check_row": "raftkit_sqlite.kv_rows:check_row",
    "raftkit_sqlite.kv_session:row_checksum": "raftkit_sqlite.kv_rows:row_checksum",
}
