"""Annotations are evaluated late, when the names of methods hide those of types."""

from raftkit_core import Replicated, command, procedure
from raftkit_core.testing import rehearse


def test_a_procedure_may_have_the_name_of_a_type():
    class Names(Replicated):
        known: list[str]

        @command
        def add(self, name: str) -> list[str]:
            self.known.append(name)
            return self.known

        @procedure
        async def list(self, name: str) -> int:
            return len(await self.add(name))

    assert rehearse(Names).list("a").result() == 1
