"""Module paths and names of earlier releases, and where they are now. ``raftkit_core.util.moved`` explains the rows."""

MOVED = {
    "raftkit_redis.loop_lock": "raftkit_core.util.loop_lock",
    "raftkit_redis.witness": "raftkit_redis.high_water_mark",
}
