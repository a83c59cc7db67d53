"""What happens to a run while it trains. The run doesn't wait for an event, so the invariants hold for any timing."""

import time
from dataclasses import dataclass, field
from random import Random

from configs import GRADER
from scaling import SCALING_EVENTS, SCALING_ORDERS, Scaling, change_workers, draw_scaling
from schema import Settings
from shell import Process, Shell

# Each event is a list of orders, with its weight. `limit` sets a budget, and `no-workers` makes the run wait.
EVENTS = {
    "": 5,
    "stop-after": 1,
    "stop": 1,
    "terminate": 2,
    "kill": 2,
    "kill-learner": 0.5,
    "kill-worker": 0.5,
    "kill-learner terminate": 0.3,
    "pause resume": 0.5,
    "pause stop": 1,
    "pause terminate": 0.5,
    "pause kill": 0.5,
    "outage": 3,
    "outage terminate": 0.5,
    "limit": 1,
    "limit pause": 0.5,
    "limit outage": 0.3,
    "limit no-workers": 0.3,
    "no-workers terminate": 0.3,
    **SCALING_EVENTS,
}
STARTED = "coordinator at "
MEASURING = "data.pass_rate: sampling"


@dataclass
class Event:
    orders: list[str] = field(default_factory=list)
    # How many steps the command reports before the first order.
    delay: int = 0
    settings: Settings = field(default_factory=dict)
    options: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)
    is_pause_ignored: bool = False
    scaling: Scaling = field(default_factory=Scaling)

    def explains(self, output: str) -> bool:
        """Whether this event has ended a command before its run began."""
        signs = {"outage": "the service is down", "limit": "was reached", "terminate": "before the run began"}
        return any(order in self.orders and sign in output for order, sign in signs.items())


def draw_event(rng: Random, config: Settings, step: int, spent_seconds: float) -> Event:
    has_service = any(reward.get("name") == GRADER for reward in config.get("reward", []))
    possible = [orders for orders in EVENTS if has_service or "outage" not in orders]
    (orders,) = rng.choices(possible, [EVENTS[orders] for orders in possible])
    event = Event(orders.split(), rng.choice([0, 1, 1, 2, 3]))
    event.scaling = draw_scaling(rng, event.orders)
    if "stop-after" in event.orders:
        event.options = ["--stop-after", str(step + rng.randint(1, 3))]
    if "outage" in event.orders:
        first = rng.randint(2, 6)
        event.variables["OUTAGE"] = f"{first}:{first + rng.choice([3, 10**6, 10**6])}"
    if "no-workers" in event.orders:
        event.settings["rollout.workers"] = []
        event.delay = 0
    if "limit" in event.orders:
        # A second costs a dollar.
        seconds = round(spent_seconds + rng.uniform(0.3, 2), 2)
        event.settings |= rng.choice([{"cost.budget_usd": seconds}, {"run.max_hours": seconds / 3600}])
        event.settings["run.steps"] = step + 20
    return event


def without_obstacles(choices: Settings) -> Settings:
    """Returns the changes that raise an event's limits, and bring back the workers."""
    changes: Settings = {key: 10**6 for key in ("cost.budget_usd", "run.max_hours") if key in choices}
    if choices.get("rollout.workers") == []:
        changes["rollout.workers"] = [{"device": "cpu"}]
    return changes


def carry_out(event: Event, shell: Shell, process: Process, folder: str) -> None:
    if not process.wait_for(rf"(^step \d+/[\s\S]*?){{{event.delay}}}"):
        return
    if event.orders:
        shell.comment(f"after {event.delay} steps: {', '.join(event.orders)}")

    for order in event.orders:
        if order in ("pause", "resume", "stop"):
            shell.query("control", order, folder)
        if order == "pause":
            event.is_pause_ignored = not pauses_or_ends(shell, process, folder)
        elif order in SCALING_ORDERS:
            change_workers(order, event.scaling, shell, folder)
        elif order == "terminate":
            process.child.terminate()
        elif order == "kill":
            process.kill()
        elif order.startswith("kill-"):
            role = order.removeprefix("kill-")
            process.wait_for(rf"^{role}.* joined .*\n")
            process.kill_role(role)


def pauses_or_ends(shell: Shell, process: Process, folder: str) -> bool:
    deadline = time.monotonic() + shell.timeout
    interval = 0.05
    while process.child.poll() is None and '"phase":"paused"' not in shell.query("status", folder, "--json"):
        if time.monotonic() > deadline:
            return False
        time.sleep(interval)
        interval = min(2 * interval, 2)
    return True
