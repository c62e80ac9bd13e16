"""The check of a node's Redis server for ``raftkit doctor``. It reads the server's settings, and no key."""

import asyncio

from raftkit_core.errors import RaftError
from raftkit_core.plugins import AdapterUrl, DoctorFinding
from raftkit_core.types.adapter import AdapterContext
from raftkit_redis.hints import change_setting
from raftkit_redis.link import RedisLink
from raftkit_redis.options import RedisOptions
from raftkit_redis.server_check import ServerFacts, ask_server, check_pauses, check_server
from raftkit_redis.translate import STORAGE_ERRORS, translate


def examine_server(url: AdapterUrl, context: AdapterContext) -> DoctorFinding:
    """Report an error if a node would refuse the URL or the server. A server that cannot be asked is a warning, because
    it may not be started yet."""
    try:
        return asyncio.run(_examine(RedisOptions.from_url(url, context)))
    except RaftError as error:
        return DoctorFinding("error", error.message, error.hint)


async def _examine(options: RedisOptions) -> DoctorFinding:
    link = RedisLink(options, "raftkit:doctor")
    try:
        await link.connect()
        facts = await ask_server(link)
    except STORAGE_ERRORS as error:
        failure = translate(error, location=options.server, subject="store", verb="open")
        return DoctorFinding("warning", failure.message, failure.hint)
    finally:
        await link.disconnect()
    return judge(facts, options)


def judge(facts: ServerFacts, options: RedisOptions) -> DoctorFinding:
    """Say what the server's settings cost. Raises: StorageError if a node would refuse them."""
    check_server(facts, options)
    where = f"{facts.product} {facts.version} at {options.server}"
    if facts.fsync_always and facts.stops_for_a_failed_save:
        return DoctorFinding(
            "warning",
            f"{where} also saves RDB files, which raftkit does not need; if one save fails, as for lack of memory, it"
            " refuses all writes and the node stops",
            change_setting("save", '""') + "; to keep those files, set stop-writes-on-bgsave-error no instead",
        )
    if facts.fsync_always:
        return DoctorFinding("ok", f"{where}: {facts.durability}")
    if options.durability == "relaxed":
        return DoctorFinding("warning", f"{where} may lose acknowledged writes", "remove durability=relaxed")
    try:
        check_pauses(facts, options, is_new_store=True)
    except RaftError as error:
        return DoctorFinding("warning", error.message, error.hint)
    return DoctorFinding(
        "warning",
        f"{where} has appendfsync everysec: each write to it waits up to a second for the disk, so a caller gets at"
        " most one write a second, and an election takes several seconds",
        change_setting("appendfsync", "always"),
    )
