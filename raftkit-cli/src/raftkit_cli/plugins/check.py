"""``raftkit plugins check``: runs the conformance kits (the standard test suites for adapters) that fit an installed
adapter."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.invocation.output import is_terminal
from raftkit_cli.invocation.plugins import loaded_plugins

if TYPE_CHECKING:
    from raftkit_core.plugins import AdapterUrl, LoadedPlugins
    from raftkit_core.testing.conformance.kit import ConformanceKit
    from raftkit_core.testing.run_kit import CaseResult

KIT_VERSION = 1
_CHECKED = ("storage", "snapshots", "network", "state_machine")


def check_target(invocation: Invocation, target: str, only: str, *, python_files: bool = False) -> None:
    """Run every conformance test suite that applies to ``target``, a plugin name or an adapter URL.

    Raises: CliError if a test fails, or no test has ``only`` in its name.
    """
    _require_pytest()
    from raftkit_core.testing.run_kit import run_kit, summary

    checks = _checks(loaded_plugins(invocation), target)
    results: dict[str, list[CaseResult]] = {}
    for (kind, url), kit in checks.items():
        invocation.out.note(f"{kind.replace('_', ' ')} {url}")
        kit.python_files = python_files and kind == "storage"
        progress = _progress(invocation)
        results[f"{kind} {url}"] = run_kit(kit, only=lambda name: only in name, told=progress)
    if not any(results.values()):
        raise CliError(
            "USAGE", f"no case has {only!r} in its name", hint=f"raftkit plugins check {target} -v names all"
        )
    failed = [result for cases in results.values() for result in cases if result.outcome == "failed"]
    data = {
        "target": target,
        "kit": KIT_VERSION,
        "passed": not failed,
        "checks": [
            {"what": what, "summary": summary(cases), "cases": [_fields(case) for case in cases]}
            for what, cases in results.items()
        ],
    }

    verdicts = [f"raftkit-conformance {KIT_VERSION}: {what}: {summary(cases)}" for what, cases in results.items()]
    if failed:
        told = "\n".join(
            f"{result.name}\n    {result.clause or 'the contract as a whole'}\n    {result.text}" for result in failed
        )
        raise CliError(
            "CHECK_FAILED",
            "\n".join([f"{len(failed)} cases failed", told, *verdicts]),
            hint="each case is a test of raftkit_core.testing.conformance: read it there, or run it alone with -k",
            data=data,
        )

    def human() -> None:
        for (what, cases), verdict in zip(results.items(), verdicts, strict=True):
            invocation.out.line(verdict)
            for line in _not_tried(cases, can_cut_power=what.startswith("storage ") and not python_files):
                invocation.out.line(line)

    invocation.out.result("plugins.check", data, human)


def _not_tried(cases: list[CaseResult], *, can_cut_power: bool) -> list[str]:
    """Return output lines that say which tests were skipped, and why."""
    reasons: dict[str, set[str]] = {}
    for case in cases:
        if case.outcome == "skipped":
            reasons.setdefault(case.text, set()).add(case.number or "the contract as a whole")
    lines = [f"  not tried  {reason} ({', '.join(sorted(clauses))})" for reason, clauses in sorted(reasons.items())]
    if can_cut_power and any("cut the power" in reason for reason in reasons):
        lines.append("  Where all writing goes through Python's os, --python-files tries power losses too.")
    return lines


def _fields(case: CaseResult) -> dict[str, Any]:
    return {
        "name": case.name,
        "clause": case.number,
        "outcome": case.outcome,
        "text": case.text,
        "seconds": round(case.seconds, 3),
    }


def _progress(invocation: Invocation) -> Callable[[CaseResult], None]:
    """Return a callback that prints a line for each failed test. On a terminal or with ``-v`` it prints every test."""

    def told(result: CaseResult) -> None:
        if result.outcome == "failed" or invocation.out.verbose or is_terminal(sys.stderr):
            invocation.out.note(f"  {result.outcome:<7} {result.name}")

    return told


def _require_pytest() -> None:
    from importlib.util import find_spec

    if find_spec("pytest") is None:
        raise CliError(
            "CONFIG",
            "the conformance kit needs pytest, which is not installed",
            hint="pip install pytest hypothesis",
        )


def _checks(plugins: LoadedPlugins, target: str) -> dict[tuple[str, str], type[ConformanceKit]]:
    """Return the conformance test classes (kits) to run, by adapter kind and URL. ``target`` is either a plugin, all of
    whose adapters are tested, or one adapter URL.

    Raises: CliError (there is no kit), PluginError (the plugin is broken, the URL cannot be read).
    """
    plugins.load_all()
    wanted = target.replace("_", "-").lower()
    for info in plugins.plugins():
        if wanted in (info.name.replace("_", "-").lower(), info.distribution.replace("_", "-").lower()):
            if info.state == "broken":
                raise CliError("BROKEN_PLUGIN", f"{info.name} is broken: {info.reason}", hint="raftkit plugins trace")
            provided = [(kind, scheme) for kind in _CHECKED for scheme in getattr(info, kind) if scheme != "import"]
            found = {(kind, _url(kind, scheme)): _kit(kind, _url(kind, scheme)) for kind, scheme in provided}
            if found:
                return found
    from raftkit_core.plugins import AdapterUrl

    url = AdapterUrl.parse(target)
    kinds = [kind for kind in _CHECKED if plugins.try_find(kind, url.scheme) is not None]  # type: ignore[arg-type]
    if not kinds:
        raise CliError(
            "NOT_FOUND",
            f"no plugin, distribution or adapter is called {url.scheme!r}",
            hint="raftkit plugins list; install it first, for one of your own: pip install --no-deps -e .",
        )
    if kinds[0] != "network" and "{case}" not in target and (url.host or url.path.startswith("/")):
        raise CliError(
            "CONFIG",
            f"{url} is one location for all cases, and what is there already would be overwritten",
            hint=f"write a relative path ({url.scheme}:check), or {{case}} where each case shall have another name",
        )
    kind = _kind_of(plugins, url, kinds) if url.scheme == "import" else kinds[0]
    if target == url.scheme:
        target = _url(kind, url.scheme)
    return {(kind, target): _kit(kind, target)}


def _kind_of(plugins: LoadedPlugins, url: AdapterUrl, kinds: list[str]) -> str:
    """Return the kind of adapter that an ``import:`` URL refers to. Raises: BrokenPlugin if it is not an adapter."""
    from raftkit_core.clock import SystemClock
    from raftkit_core.errors import BrokenPlugin, ConfigError
    from raftkit_core.types.adapter import AdapterContext

    makers = {
        "storage": plugins.log_storage,
        "snapshots": plugins.snapshot_storage,
        "network": plugins.network,
        "state_machine": plugins.state_machine,
    }
    context = AdapterContext("check", clock=SystemClock(), creates=False)
    refusals = []
    for kind in kinds:
        try:
            makers[kind](url, context)
        except (BrokenPlugin, ConfigError) as error:
            # Try the next kind: an application's replicated class, for example, works only as a state machine.
            refusals.append(error)
        else:
            return kind
    raise refusals[-1]


def _url(kind: str, scheme: str) -> str:
    """A URL for testing an adapter of this scheme, with its own folder or a free port."""
    if kind == "network":
        return "memory:check" if scheme == "memory" else f"{scheme}://127.0.0.1:0"
    return scheme if kind == "state_machine" else f"{scheme}:check"


def _kit(kind: str, url: str) -> type[ConformanceKit]:
    from raftkit_core import testing

    base = {
        "storage": testing.LogStorageConformance,
        "snapshots": testing.SnapshotStorageConformance,
        "network": testing.NetworkConformance,
        "state_machine": testing.StateMachineConformance,
    }[kind]
    given: dict[str, Any] = {"url": url, "__module__": __name__}
    if kind == "state_machine":
        given |= _commands_of(base)
    if kind == "network" and url.startswith("https:"):
        given["context"] = _certified_context
    return type("Check", (base,), given)


def _certified_context(kit: Any, node_id: str = "n1", group: str = "default") -> Any:
    """Return the adapter context for a test node, with a new TLS certificate. Raises: ConfigError if the package
    cryptography is missing."""
    from raftkit_cli.node.cert_files import Authority
    from raftkit_core.testing.conformance.kit import ConformanceKit
    from raftkit_core.types.security import Security

    authority, _ = Authority.in_folder(kit.folder)
    cert, key = authority.issue(kit.folder, node_id, ())
    context = ConformanceKit.context(kit, node_id, group)
    context.security = Security(ca=kit.folder / "ca.pem", cert=cert, key=key)
    return context


def _commands_of(base: type[Any]) -> dict[str, Any]:
    """Return the methods that supply example commands to the conformance tests for state machines.

    The examples are key-value commands. A case is skipped if the machine cannot encode and decode them.
    """

    def checked(kit: Any, made: Any, example: Any) -> Any:
        import pytest

        from raftkit_core.errors import BadCommand

        codec = kit.opener()().codec
        try:
            codec.decode_command(codec.encode_command(example))
        except BadCommand:
            pytest.skip("this machine has commands of its own: give them in a test (StateMachineConformance.commands)")
        return made

    def commands(kit: Any, count: int) -> Any:
        made = base.commands(kit, count)
        return checked(kit, made, made[0])

    def refusal(kit: Any) -> Any:
        made = base.refusal(kit)
        return checked(kit, made, made[1])

    return {"commands": commands, "refusal": refusal}
