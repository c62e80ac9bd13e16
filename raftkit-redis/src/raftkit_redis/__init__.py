"""raftkit-redis: a Raft log and a key-value state machine, stored in Redis."""

from raftkit_core.util.moved import keep_importable
from raftkit_redis._moved import MOVED

keep_importable(MOVED)
