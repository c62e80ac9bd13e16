"""A subscriber gets each message once and in order, or ``FellBehind``. Pages have exactly the keys that exist."""

from math import inf

from suites.client_simulation.rules import Violation, at_most, rule
from suites.client_simulation.workloads.topics import MAX_MESSAGES


def _publishers(history, sent):
    """The call of each message that anybody knows of, by its cursor.

    A message has one cursor, unless a recovery keeps an attempt that was not committed, and loses its retry."""
    known = {call.item: call.result for call in sent.values() if call.ok}
    found = {cursor: sent[item] for item, cursor in known.items()}
    for following in history.of("subscribe"):
        for message in following.messages:
            call = found[message.cursor] = sent[message.item]
            is_same = known.setdefault(message.item, message.cursor) == message.cursor
            if not is_same and "recover" not in history.faults_between(call.called, call.returned):
                raise Violation(f"{message} also has the cursor {known[message.item]}", following)
    return found


def _is_lost(history, write, cluster):
    """Whether ``cluster`` cannot have what ``write`` did."""
    if cluster <= write.cluster:
        return False
    kept_until = history.clusters[write.cluster + 1].kept_until
    is_after_backup = any(
        each.called == kept_until and each.returned < write.called for each in history.of("save_snapshot")
    )
    return is_after_backup or not history.descends(cluster, write.cluster)


def _owed(history, following, cluster):
    """The acknowledged messages of the topic that came after a subscription's start, and that ``cluster`` has."""
    start = following.start
    return [
        call
        for call in history.of("publish")
        if call.ok and call.topic == following.topic and call.called > start.returned and history.is_kept(call, cluster)
    ]


@rule
def subscribers_get_each_message_once_and_in_order(history):
    sent = {call.item: call for call in history.of("publish")}
    by_cursor = _publishers(history, sent)
    for following in history.of("subscribe"):
        cursor, seen = following.start.result, set()
        for message in following.messages:
            call, before = sent[message.item], by_cursor.get(cursor)
            if call.topic != following.topic or call.is_not_applied or message.cursor <= cursor or message.item in seen:
                raise Violation(f"{message} must not follow the cursor {cursor}", following, call)
            if call.ok and call.returned < following.start.called:
                raise Violation(f"{message} is older than the subscription", following, call)
            if call.ok and before is not None and before.ok and _is_lost(history, before, call.cluster):
                raise Violation(f"{message} follows a message that its cluster never had", following, before)
            is_kept_attempt = call.ok and message.cursor != call.result  # only the recovered cluster has that
            for owed in _owed(history, following, call.cluster + is_kept_attempt) if call.ok else ():
                if owed.result < message.cursor and owed.item not in seen:
                    raise Violation(f"a message is missing before {message}", following, owed)
            seen.add(message.item)
            cursor = message.cursor
            yield "delivered messages"
            if before is not None and before.cluster < call.cluster:
                yield "subscriptions across a restore"


@rule
def subscribers_catch_up_or_have_reason_to_fall_behind(history):
    sent = history.of("publish")
    for following in history.of("subscribe"):
        items = {message.item for message in following.messages}
        if following.returned < inf:
            last = following.messages[-1].cursor if following.messages else following.start.result
            began = next((call.called for call in sent if call.result == last), following.start.called)
            if following.messages and not any(call.result == last for call in sent):
                began = min(call.called for call in sent if call.item == following.messages[-1].item)
            later = sum(
                not call.is_not_applied and began < call.returned for call in sent if call.called < following.returned
            )
            if later < MAX_MESSAGES and history.cluster_at(began) == following.cluster:
                raise Violation(f"a subscriber fell behind after only {later} messages", following)
            yield "subscribers that fell behind"
        elif following.is_waiting:
            for owed in _owed(history, following, len(history.clusters) - 1):
                if owed.item not in items:
                    raise Violation("a subscriber still waits for a message", following, owed)
            yield "subscribers that caught up"


@rule
def pages_have_the_keys_that_exist(history):
    for listing in history.of("list_files"):
        if not listing.ok or history.cluster_at(listing.called) != listing.cluster:
            continue
        keys = listing.result
        writes = {call.key: call for call in history.of("file") if call.key.startswith(listing.prefix)}
        clears = [
            call
            for call in history.of("clear_files")
            if call.prefix == listing.prefix and call.called <= listing.called and not call.is_not_applied
        ]
        if keys != sorted(set(keys)) or any(key not in writes or writes[key].is_not_applied for key in keys):
            raise Violation("the pages are out of order, or have a key that was never set", listing)
        for write in writes.values():
            if not write.ok or write.returned > listing.called:
                continue
            is_calm = not history.faults_between(write.called, listing.returned)
            has_expired = is_calm and write.returned + at_most(write.ttl) + 0.2 < listing.called
            if write.key in keys and (
                has_expired or any(each.ok and history.is_kept(each, listing.cluster) for each in clears)
            ):
                raise Violation("an expired or cleared key is listed", listing, write)
            if write.ttl == inf and not clears and history.is_kept(write, listing.cluster):
                if write.key not in keys:
                    raise Violation("a permanent key is missing", listing, write)
                yield "listed permanent keys"
        if clears:
            yield "cleared prefixes"
