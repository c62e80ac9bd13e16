"""The class of test_restores_beside_older_nodes.py."""

from raftkit_core import Replicated, command


class Notes(Replicated, name="notes/1", run_on="leader"):
    texts: dict[int, str]

    @command
    def add(self, text: str) -> list[str]:
        self.texts[self.new_id()] = text
        return list(self.texts.values())
