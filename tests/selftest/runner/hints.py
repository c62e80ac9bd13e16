"""The commands that a run suggests. They go through ``make``, because a fresh clone has no tool of its own on PATH."""

from raftkit_core.util.shell_words import shell_command, shell_word


def make(target: str, *arguments: object) -> str:
    """Return the shell command that gives ``arguments`` to a target of the Makefile."""
    return f"make {target} ARGS={shell_word(shell_command(arguments).replace('$', '$$'))}"
