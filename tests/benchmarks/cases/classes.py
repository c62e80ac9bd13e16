"""A method of a replicated class that sets a key of a dict, called in the leader's process: beside PySyncObj."""

from functools import partial

from ..baselines.pysyncobj import FOR_MANY, FOR_ONE, pysyncobj_nodes
from ..cluster import Program, leader_of, until
from ..embedded_node import embedded_nodes
from ..measure import ON_SQLITE, SEGMENTS, SQLITE, Pace, Row, Sample, with_checkpoints

IN_MEMORY, DURABLE, PYSYNCOBJ = "raftkit, log in memory", "raftkit, durable", "PySyncObj, log in memory"


async def beside_pysyncobj(pace: Pace) -> list[Row]:
    rows = []
    async with (
        embedded_nodes("memory:", "Table") as in_memory,
        embedded_nodes(SEGMENTS, "Table") as durable,
        embedded_nodes(SQLITE, "Table") as on_sqlite,
    ):
        for name, outstanding, settings in (("256 concurrent requests", 256, FOR_MANY), ("one at a time", 1, FOR_ONE)):
            async with pysyncobj_nodes(settings) as theirs:
                clusters = {DURABLE: durable, DURABLE + ON_SQLITE: on_sqlite, IN_MEMORY: in_memory, PYSYNCOBJ: theirs}
                contenders = {who: partial(call_in_leader, each, outstanding) for who, each in clusters.items()}
                rows += await with_checkpoints(f"calls of a replicated class: {name}", contenders, pace)
    return rows


async def call_in_leader(programs: tuple[Program, ...], outstanding: int, seconds: float, **more: str) -> Sample:
    servers = [program.process.pid for program in programs]

    async def turn() -> dict[str, float] | None:
        leader = await leader_of(programs)
        return await leader.ask("call", outstanding=outstanding, seconds=seconds, servers=servers, **more)

    return Sample(**await until(turn))
