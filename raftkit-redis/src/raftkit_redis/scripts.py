"""The Lua scripts of the log: each changes the store in one atomic step, or not at all.

``KEYS[1]`` is the meta hash, ``KEYS[2]`` the log list; both share one Redis Cluster hash slot. Fields of meta:

========== =====================================================================================================
format     version of this layout
owner      random id of the handle that holds the store, ``""`` if there is none
holder     JSON about that handle, for messages and for the check whether its process has ended
epoch      grows with every claim and every reconnect: changes sent on an older connection are refused
seq        grows by one with every change, to detect lost writes and the outcome of unanswered ones
identity vote committed purged
           values of ``codec``; ``""`` is "none yet", an absent field is damage
term       of the vote, as text, so that a lower one is refused
commit_at  index of ``committed`` as text, -1 for none
witness    suffix of the name of the store's high-water mark file; may be absent
first next index of the list's first element, and of the one that would come after its last
========== =====================================================================================================

Every script checks before it writes. Redis runs a script alone and writes its effects to the append-only file as one
transaction, so a crash leaves all of it or nothing. Numbers are formatted with ``%.0f``, because Lua prints large ones
as 1e+15.

Responses are lists whose first element is a status: ``OK``, ``NONE`` (no such store), ``KIND`` and ``FOREIGN`` (keys of
another program), ``FENCED`` (another handle holds it; holder and epoch), ``GONE`` (the hash no longer exists), ``SEQ``
(another sequence number than expected; that number), ``DAMAGED``, ``GAP``, ``TERM``, ``HELD``, ``CHANGED``, ``ABSENT``.
"""

import hashlib


class Script:
    """A Lua source, and its SHA-1, by which Redis knows it after ``SCRIPT LOAD`` or the first ``EVAL``."""

    __slots__ = ("name", "sha", "source")

    def __init__(self, name: str, source: str) -> None:
        self.name = name
        self.source = source.strip().encode()
        self.sha = hashlib.sha1(self.source, usedforsecurity=False).hexdigest()


FENCE = """
local held = redis.call('HMGET', KEYS[1], 'owner', 'epoch', 'holder', 'seq', 'first', 'next')
if not held[1] then return {'GONE'} end
if held[1] ~= ARGV[1] or held[2] ~= ARGV[2] then return {'FENCED', held[3] or '', held[2] or '0'} end
"""

OWNED = """
local held = redis.call('HMGET', KEYS[1], 'owner', 'epoch', 'holder', 'seq', 'first', 'next')
if not held[1] then return {'GONE'} end
if held[1] ~= ARGV[1] then return {'FENCED', held[3] or '', held[2] or '0'} end
"""
# Read scripts check only the owner id and not the epoch (the counter of connections), because a write that reconnects
# may be raising the epoch at the same time. The release script also checks only the owner id: the client does not know
# the epoch if the response to the claim script was lost.

_SHAPE = """
local first, next = tonumber(held[5]), tonumber(held[6])
local length = redis.call('LLEN', KEYS[2])
if not first or not next or length ~= next - first then
  return {'DAMAGED', tostring(held[5]), tostring(held[6]), string.format('%.0f', length)}
end
"""

AT_LIMIT = """
redis.call('PERSIST', KEYS[1])
"""
# Lets a script write even when Redis has reached `maxmemory`. Redis then refuses a command that may need memory, unless
# the script has already written something. PERSIST counts as a write, but changes nothing: the keys never expire.

PEEK = Script(
    "peek",
    """
local kinds = {redis.call('TYPE', KEYS[1]).ok, redis.call('TYPE', KEYS[2]).ok}
if (kinds[1] ~= 'none' and kinds[1] ~= 'hash') or (kinds[2] ~= 'none' and kinds[2] ~= 'list') then
  return {'KIND', kinds[1], kinds[2]}
end
if kinds[1] == 'none' then return {'NONE', kinds[2]} end
local answer = redis.call('HMGET', KEYS[1], 'format', 'owner', 'holder', 'seq', 'identity', 'vote', 'purged', 'next')
for i = 1, 8 do if not answer[i] then return {'FOREIGN', kinds[1], kinds[2]} end end
table.insert(answer, 1, 'OK')
answer[10] = redis.call('LINDEX', KEYS[2], -1) or ''
answer[11] = redis.call('HGET', KEYS[1], 'witness') or ''
return answer
""",
)
"""Reads a store without changing it."""

# The end of the scripts that take exclusive ownership of a log or a state machine: record the new owner, unless the
# owner or the identity has changed since the client read them. A claim that was repeated may arrive in any order, so
# only the first one raises the epoch.
TAKEN = (
    """
if owner ~= ARGV[3] and owner ~= ARGV[1] then return {'HELD', redis.call('HGET', KEYS[1], 'holder')} end
if identity ~= ARGV[4] then return {'CHANGED'} end
"""
    + AT_LIMIT
    + """
redis.call('HSET', KEYS[1], 'owner', ARGV[1], 'holder', ARGV[2])
local epoch = redis.call('HINCRBY', KEYS[1], 'epoch', owner == ARGV[1] and 0 or 1)
return {'OK', string.format('%.0f', epoch), redis.call('HGET', KEYS[1], 'seq')}
"""
)

HOLDER = Script(
    "holder",
    """
local kind = redis.call('TYPE', KEYS[1]).ok
if kind == 'none' then return {'OK', '', '', ''} end
if kind ~= 'hash' then return {'FOREIGN'} end
local found = redis.call('HMGET', KEYS[1], 'owner', 'holder', 'identity', 'epoch')
if not found[3] and not found[4] then return {'FOREIGN'} end
return {'OK', found[1] or '', found[2] or '', found[3] or ''}
""",
)
"""Reads the owner id, the holder and the identity of a log or a state machine, however damaged it is."""

ERASE = Script(
    "erase",
    """
-- owner seen
if (redis.call('HGET', KEYS[1], 'owner') or '') ~= ARGV[1] then return {'HELD'} end
redis.call('UNLINK', unpack(KEYS))
return {'OK'}
""",
)
"""Deletes all of KEYS, unless the owner has changed since the client read it."""

CLAIM = Script(
    "claim",
    """
-- owner, holder, owner seen, identity seen, format
local owner, identity = unpack(redis.call('HMGET', KEYS[1], 'owner', 'identity'))
if not owner then
  if ARGV[4] ~= '' or redis.call('EXISTS', KEYS[2]) == 1 then return {'CHANGED'} end
  redis.call('HSET', KEYS[1], 'format', ARGV[5], 'owner', '', 'holder', '', 'epoch', '0', 'seq', '0', 'identity', '',
    'vote', '', 'term', '0', 'committed', '', 'commit_at', '-1', 'purged', '', 'first', '0', 'next', '0')
  owner, identity = '', ''
end
"""
    + TAKEN,
)
"""Takes exclusive ownership of the store, if its owner is still the one that the client read (``""`` for nobody).
Returns the new epoch (connection counter) and the sequence number of the last change."""

RENEW = Script(
    "renew",
    """
-- owner, new epoch. Only the owner is compared: an earlier renewal may have lost its answer.
local held = redis.call('HMGET', KEYS[1], 'owner', 'holder', 'seq', 'epoch')
if not held[1] then return {'GONE'} end
if held[1] ~= ARGV[1] then return {'FENCED', held[2] or '', held[4] or '0'} end
"""
    + AT_LIMIT
    + """
local rise = math.max(tonumber(ARGV[2]) - (tonumber(held[4]) or 0), 0)
return {'OK', string.format('%.0f', redis.call('HINCRBY', KEYS[1], 'epoch', rise)), held[3]}
""",
)
"""Raises the epoch (connection counter) after a reconnect, so that writes sent on the old connection are refused. The
client chooses it, so that a late renewal from an older connection changes nothing. Returns the epoch and the sequence
number of the last change."""

RELEASE = Script(
    "release",
    OWNED
    + AT_LIMIT
    + """
redis.call('HSET', KEYS[1], 'owner', '', 'holder', '')
return {'OK'}
""",
)

IDENTITY = Script(
    "identity",
    FENCE
    + """
-- seq, identity
if held[4] == string.format('%.0f', tonumber(ARGV[3]) + 1) then return {'OK', held[4]} end
if held[4] ~= ARGV[3] then return {'SEQ', held[4] or ''} end
local seq = string.format('%.0f', tonumber(ARGV[3]) + 1)
redis.call('HSET', KEYS[1], 'identity', ARGV[4], 'seq', seq)
return {'OK', seq}
""",
)

STATE = Script(
    "state",
    OWNED
    + _SHAPE
    + """
local values = redis.call('HMGET', KEYS[1], 'vote', 'committed', 'purged')
for i = 1, 3 do if not values[i] then return {'DAMAGED', '', '', ''} end end
return {'OK', held[4], values[1], values[2], values[3], held[5], held[6], redis.call('LINDEX', KEYS[2], -1) or ''}
""",
)

INTACT = Script("intact", OWNED + _SHAPE + "return {'OK', held[4]}")
"""Checks that both keys are still there, without reading an entry."""

READ = Script(
    "read",
    OWNED
    + _SHAPE
    + """
-- start, stop, bytes
local start, stop, budget = tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4])
if start < first or start >= next then return {'ABSENT', held[4], held[5], held[6]} end
if stop > next then stop = next end
local answer, size, at, count = {'OK', held[4]}, 0, start, 1
while at < stop and count > 0 do
  local upto = math.min(at + count, stop) - 1
  for _, entry in ipairs(redis.call('LRANGE', KEYS[2], at - first, upto - first)) do
    size = size + #entry
    if size > budget and #answer > 2 then return answer end
    answer[#answer + 1] = entry
  end
  at = upto + 1
  -- A size is known only after the entry is copied. So take few at first, and only as many as will probably fit.
  count = math.min(2 * count, 64, math.floor((budget - size) * (at - start) / math.max(size, 1)))
end
return answer
""",
)
"""Returns whole entries from ``start``, at least one, up to ``bytes``."""

WRITE = Script(
    "write",
    FENCE
    + """
-- 3 seq, 4 vote, 5 term, 6 truncate since, 7 purge index, 8 purged, 9 committed, 10 its index,
-- 11 index of the first entry, 12.. entries
if held[4] == string.format('%.0f', tonumber(ARGV[3]) + 1) then
  return {'OK', held[4], redis.call('LINDEX', KEYS[2], -1) or ''}
end
if held[4] ~= ARGV[3] then return {'SEQ', held[4] or ''} end
"""
    + _SHAPE
    + """
local meta = redis.call('HMGET', KEYS[1], 'term', 'commit_at')
if ARGV[4] ~= '' and tonumber(ARGV[5]) < tonumber(meta[1]) then return {'TERM', meta[1]} end

local start, stop = first, next           -- what of the old list stays: [start, stop)
if ARGV[6] ~= '' then
  stop = math.max(math.min(stop, tonumber(ARGV[6])), start)
end
local purges = ARGV[7] ~= '' and tonumber(ARGV[7]) >= first
if purges then
  start = tonumber(ARGV[7]) + 1
  stop = math.max(stop, start)
end
local entries = #ARGV - 11
if entries > 0 and tonumber(ARGV[11]) ~= stop then return {'GAP', string.format('%.0f', stop)} end
if entries == 0 or purges then"""
    + AT_LIMIT
    + """end

-- From here on only writes, and each of them can be done: the first refuses for the whole script or nothing does.
local fields = {'seq', string.format('%.0f', tonumber(ARGV[3]) + 1), 'first', string.format('%.0f', start),
  'next', string.format('%.0f', stop + entries)}
local function set(name, value) fields[#fields + 1] = name; fields[#fields + 1] = value end
if ARGV[4] ~= '' then set('vote', ARGV[4]); set('term', ARGV[5]) end
if purges then set('purged', ARGV[8]) end
local commit_at = tonumber(meta[2])
if ARGV[9] ~= '' and tonumber(ARGV[10]) < stop + entries then
  commit_at = tonumber(ARGV[10])
  set('committed', ARGV[9]); set('commit_at', ARGV[10])
end
-- Committed may lag or be lost, but it is never ahead of the log.
if commit_at >= stop + entries then set('committed', ''); set('commit_at', '-1') end
redis.call('HSET', KEYS[1], unpack(fields))

if start >= next or stop <= first then
  redis.call('DEL', KEYS[2])
elseif start > first or stop < next then
  redis.call('LTRIM', KEYS[2], start - first, stop - 1 - first)
end
for i = 12, #ARGV, 1000 do               -- unpack is bound by Lua's stack
  redis.call('RPUSH', KEYS[2], unpack(ARGV, i, math.min(i + 999, #ARGV)))
end
local last = ''
if ARGV[6] ~= '' and entries == 0 then last = redis.call('LINDEX', KEYS[2], -1) or '' end
return {'OK', fields[2], last}
""",
)
"""Writes one ``LogBatch`` and returns the sequence number of that change. If the batch truncated the log without adding
entries, or had already been written, the script also returns the log's last entry."""
