"""The events of a scheduler, and the tasks that it launches. `raw` is always the Mesos v1 message as JSON."""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

TERMINAL_STATES = frozenset(
    f"TASK_{name}"
    for name in ("FINISHED", "FAILED", "KILLED", "ERROR", "LOST", "DROPPED", "GONE", "GONE_BY_OPERATOR", "UNKNOWN")
)


@dataclass(frozen=True)
class Task:
    """A shell command to launch. `mem` is in MiB, and `resources` has other scalars, such as `disk` and `gpus`.

    `info` adds or replaces fields of the Mesos `TaskInfo`, such as `container` or `labels`, and of its `command`.
    """

    id: str
    command: str
    _: KW_ONLY
    cpus: float = 0.1
    mem: float = 32
    resources: Mapping[str, float] = field(default_factory=dict)
    env: Mapping[str, str] = field(default_factory=dict)
    info: Mapping[str, Any] = field(default_factory=dict)

    @property
    def scalars(self) -> dict[str, float]:
        """All the amounts that the task needs."""
        return {"cpus": self.cpus, "mem": self.mem, **self.resources}


@dataclass(frozen=True)
class Subscribed:
    """The scheduler has subscribed, for the first time or again."""

    framework_id: str


@dataclass(frozen=True)
class Disconnected:
    """The subscription is lost, and so are all its offers. The scheduler subscribes again by itself."""

    reason: str


@dataclass(frozen=True)
class Offer:
    """Free resources of one agent. `scalars` has the amounts of all that are neither volumes nor revocable."""

    id: str
    agent_id: str
    hostname: str
    scalars: Mapping[str, float]
    raw: dict[str, Any] = field(repr=False)

    def fits(self, *tasks: Task) -> bool:
        """Returns whether the offer holds all these tasks together."""
        names = {name for task in tasks for name in task.scalars}
        needed = {name: sum(to_fixed(task.scalars.get(name, 0)) for task in tasks) for name in names}
        return all(amount <= to_fixed(self.scalars.get(name, 0)) for name, amount in needed.items())


@dataclass(frozen=True)
class Rescind:
    """An offer is no longer valid."""

    offer_id: str


@dataclass(frozen=True)
class Update:
    """A task's state, such as `TASK_RUNNING`. Each update arrives at least once, and in order for each task."""

    task_id: str
    state: str
    message: str
    raw: dict[str, Any] = field(repr=False)

    @property
    def is_terminal(self) -> bool:
        """Whether the task has ended, or the masters do not know it."""
        return self.state in TERMINAL_STATES


@dataclass(frozen=True)
class Tick:
    """A second has passed, whether or not other events arrive."""


@dataclass(frozen=True)
class OtherEvent:
    """Any other event of the Mesos scheduler API, such as `MESSAGE` or `INVERSE_OFFERS`."""

    type: str
    raw: dict[str, Any] = field(repr=False)


Event = Subscribed | Disconnected | Offer | Rescind | Update | Tick | OtherEvent


def to_fixed(amount: float) -> int:
    """The masters count scalars in thousandths."""
    return round(amount * 1000)


def plain_scalars(offer: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns the resources that a task can take without asking for them in particular, the reserved ones first."""
    plain = [
        resource
        for resource in offer.get("resources", ())
        if resource["type"] == "SCALAR" and not {"disk", "revocable", "shared"} & resource.keys()
    ]
    return sorted(plain, key=lambda resource: not resource.get("reservations"))


def to_offer(offer: dict[str, Any]) -> Offer:
    """Reads an offer."""
    amounts: dict[str, int] = {}
    for resource in plain_scalars(offer):
        amounts[resource["name"]] = amounts.get(resource["name"], 0) + to_fixed(resource["scalar"]["value"])

    scalars = {name: amount / 1000 for name, amount in amounts.items()}
    return Offer(offer["id"]["value"], offer["agent_id"]["value"], offer["hostname"], scalars, offer)


def to_update(status: dict[str, Any]) -> Update:
    """Reads a task's status."""
    return Update(status["task_id"]["value"], status["state"], status.get("message", ""), status)


def to_task_infos(offer: Offer, tasks: tuple[Task, ...]) -> list[dict[str, Any]]:
    """Describes tasks that fit into an offer. Each takes its resources from the offer's, with their reservations."""
    offered = plain_scalars(offer.raw)
    left = [to_fixed(resource["scalar"]["value"]) for resource in offered]

    infos = []
    for task in tasks:
        needed = {name: to_fixed(amount) for name, amount in task.scalars.items()}
        resources = []
        for index, resource in enumerate(offered):
            if (taken := min(left[index], needed.get(resource["name"], 0))) > 0:
                left[index] -= taken
                needed[resource["name"]] -= taken
                resources.append({**resource, "scalar": {"value": taken / 1000}})

        variables = [{"name": name, "value": value} for name, value in task.env.items()]
        command = {"value": task.command, "environment": {"variables": variables}, **task.info.get("command", {})}
        ids = {"task_id": {"value": task.id}, "agent_id": {"value": offer.agent_id}}
        resources += task.info.get("resources", ())
        infos.append({"name": task.id, **task.info, **ids, "resources": resources, "command": command})
    return infos
