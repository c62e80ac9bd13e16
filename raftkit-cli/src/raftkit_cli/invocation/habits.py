"""What to type instead of the commands and options of Redis and etcd. None of them is an alias."""

import re

_INSTEAD = {
    r"(kv )?setex|(kv )?(set|put) .* (EX|ex)": "raftkit kv put KEY VALUE --ttl 10s",
    r"(kv )?(set|persist)|put": "raftkit kv put KEY VALUE",
    r"get": "raftkit kv get KEY",
    r"(kv )?del": "raftkit kv delete KEY",
    r"(kv )?decr(by|ement)?": "raftkit kv increment KEY --by -1",
    r"kv increment \S+ -?\d+": "raftkit kv increment KEY --by NUMBER",
    r"kv get( \S+)? --prefix|(kv )?(keys|scan)": "raftkit kv list PREFIX",
    r"endpoint": "raftkit health, or raftkit status",
    r"lease (timetolive|ttl)": "raftkit lease show ID",
    r"local restart$": "raftkit local restart NODE; for all nodes: raftkit local down, then raftkit local up",
}


def instead_of(command_path: str, words: list[str]) -> str | None:
    """The advice for a command line that was refused."""
    line = " ".join([*command_path.split()[1:], *words])
    return next((advice for habit, advice in _INSTEAD.items() if re.match(f"({habit})( |$)", line)), None)
