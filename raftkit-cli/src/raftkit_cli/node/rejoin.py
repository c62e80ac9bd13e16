"""The dialogue of ``raftkit node rejoin``: what it will do, the confirmation, the result and the next step."""

from collections.abc import Iterator
from typing import Any

from raftkit_cli.invocation.options import Invocation
from raftkit_cli.node.offline import run
from raftkit_cli.node.set_aside import Plan, State, confirm_and_carry_out, plan_rejoin
from raftkit_cli.node.settings import NodeSettings
from raftkit_core.util.passwords import masked


def replace_data(invocation: Invocation, settings: NodeSettings, *, dry_run: bool) -> None:
    out = invocation.out
    node_id = settings.node_id
    scheme = settings.network.partition(":")[0]
    endpoints = [
        each if each.startswith(f"{scheme}:") or "://" in each else f"{scheme}://{each}"
        for each in invocation.endpoints
    ]
    plan = run(plan_rejoin(settings, endpoints, invocation.timeout_s))
    state: State = "running" if plan.is_running else "stopped"
    if not plan.is_done:
        out.note(f"The cluster has just committed an entry without {node_id}.")
        if not (plan.is_running or plan.has_log):
            out.warn(
                f"{node_id} has no log, and counts as stopped because it does not answer at {masked(settings.network)};"
                " if it runs at another address, give --network, or restart it afterwards"
            )
    if not plan.is_done and not dry_run:
        for step in _steps(plan, settings, "will move", "will delete"):
            out.note(step)
        if plan.is_running:
            out.note(f"{node_id} runs: it will transfer its leadership if it leads, and restart")
        invocation.confirm(f"Replace the data of {node_id}?")
        plan, state = run(confirm_and_carry_out(settings, endpoints, invocation.timeout_s, out.warn))
    by_itself = plan.is_autopilot_on and settings.announces
    next_step = (
        f"raftkit autopilot show --wait 2m --node {node_id}" if by_itself else f"raftkit member rejoin {node_id}"
    )

    def human() -> None:
        if plan.is_done:
            out.line(f"the data of {node_id} has been set aside already")
        elif dry_run:
            for step in _steps(plan, settings, "would move", "would delete"):
                out.line(step)
            return
        else:
            for step in _steps(plan, settings, "moved", "deleted"):
                out.line(step)
        now = {
            "stopped": f"{node_id} is stopped: start it",
            "starting": f"{node_id} is restarting, but does not answer yet: read its log",
            "running": f"{node_id} runs with an empty store",
        }
        out.line(now[state])
        out.note(
            f"{'Autopilot takes it back. To wait for that' if by_itself else 'Then give it its vote back'}: {next_step}"
        )
        if plan.target.is_dir():
            out.note(f"Delete {plan.target} once {node_id} has caught up.")

    data = _fields(plan) | {"node": node_id, "state": state, "applied": not dry_run, "next_step": next_step}
    out.result("node.rejoin", data, human)


def _steps(plan: Plan, settings: NodeSettings, moves: str, deletes: str) -> Iterator[str]:
    if plan.paths:
        yield f"{moves} to {plan.target}: {', '.join(path.name for path in plan.paths)}"
    else:
        yield f"{settings.data_dir} has no data of {settings.node_id}; if that is not its folder, give --data-dir"
    for move in plan.places.outside:
        yield f"{moves} to {move.target}: {len(move.files)} {'file' if len(move.files) == 1 else 'files'} beside it"
    for part, location in plan.erased.deleted.items() if plan.erased else ():
        yield f"{deletes} the {part.replace('_', ' ')}, of which no copy is kept: {location}"


def _fields(plan: Plan) -> dict[str, Any]:
    moved = {str(path): str(plan.target) for path in plan.paths}
    moved |= {str(file): str(move.target) for move in plan.places.outside for file in move.files}
    return {"moved": moved, "erased": plan.erased.deleted if plan.erased else {}}
