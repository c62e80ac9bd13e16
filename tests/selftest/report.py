"""The result of simulating one seed, in the same form for bare Raft engines and for whole nodes."""

import re

import msgspec

MISFIT = re.compile(r"\b(TypeError|AttributeError|NameError)\b")
_CHECK = re.compile(r"([SV]\d+)\b")


class Violation(msgspec.Struct, frozen=True):
    """Why a simulation failed.

    ``check`` is the code of the violated rule (such as S8 or V1, see ``rules.py``), ``assert`` (an assertion failed or
    a node stopped itself) or ``crash`` (any other exception).
    """

    check: str
    message: str
    at_s: float = 0.0

    @property
    def is_of_safety(self) -> bool:
        """Whether a safety rule or an assertion was violated, rather than a liveness rule."""
        return self.check.startswith("S") or self.check == "assert"

    @classmethod
    def of(cls, error: BaseException, at_s: float) -> Violation:
        """Make a violation from an exception. If its message begins with a rule code, that code becomes ``check``."""
        text = str(error) or type(error).__name__
        found = _CHECK.match(text)
        if found is not None:
            return cls(found[1], text, at_s)
        kind = "assert" if isinstance(error, AssertionError) else "crash"
        return cls(kind, text if kind == "assert" else f"{type(error).__name__}: {text}", at_s)


class SeedReport(msgspec.Struct):
    """The result of one run.

    ``operations`` is the number of checked client operations. If ``undecided`` is not zero, the linearizability
    check did not finish, and the run has not passed.
    """

    ring: str
    seed: int
    profile: str
    violation: Violation | None
    trace_hash: str
    coverage: dict[str, int]
    simulated_s: float
    steps: int
    actions: int
    operations: int = 0
    undecided: int = 0

    @property
    def finding(self) -> Violation | None:
        """The violation, unless it only shows that a mutant no longer fits the code that it replaces."""
        violation = self.violation
        if violation is None or violation.check == "crash" or MISFIT.search(violation.message):
            return None
        return violation

    @property
    def is_passed(self) -> bool:
        return self.violation is None and not self.undecided
