"""The versions of a shop's code, and the changes that lead from one to the next.

A release lists the lines of several functions. This one has added a fraud check and moved the label, both with a guard::

    Line("label", {"move-2": False}), Line("fraud", {"add-1": True}), Line("pay"), Line("label", {"move-2": True})
"""

from dataclasses import dataclass, field, replace

#: The functions whose lines can change. Those of ``gather`` run concurrently, and those of ``block`` in ``atomic()``.
SCOPES = ("job", "step", "child", "gather", "block")
#: Steps that a release may add or remove, because they move no money.
HARMLESS = ("fraud", "label", "lookup", "reserve")
PAYMENTS = (
    "pay",
    "pay_with_retries",
    "pay_with_rate",
    "pay_by_reference",
    "pay_for_good",
    "pay_in_instalments",
    "pay_and_insert",
)
WAITS = ("signal", "sleep")
#: These steps can suspend their job, which a correct program never does inside a transaction.
SUSPENDING = ("label", "lookup", "pay_with_retries", "pay_with_rate")


def list_allowed(parts, scope):
    return [part for part in parts if scope != "block" or part not in SUSPENDING]


@dataclass(frozen=True)
class Line:
    """A call, and the result that each ``patched()`` around it must have."""

    part: str
    guards: dict[str, bool] = field(default_factory=dict)

    def guard(self, patch, result):
        return replace(self, guards={**self.guards, patch: result})

    def __repr__(self):
        conditions = [f"{'' if result else 'not '}{patch}" for patch, result in self.guards.items()]
        return f"{self.part} if {' and '.join(conditions)}" if conditions else self.part


@dataclass(frozen=True, eq=False)
class Release:
    """The lines of each function.

    Attributes:
        guarded_from: The release that this one changed under a guard, if any.
    """

    number: int
    scopes: dict[str, list[Line]]
    guarded_from: "Release | None" = None

    @classmethod
    def create(cls, random):
        def compose(scope, *others):
            harmless = random.sample(list_allowed(HARMLESS, scope), random.choice([1, 2]))
            parts = [random.choice(list_allowed(PAYMENTS, scope)), *harmless, *others]
            return [Line(part) for part in random.sample(parts, len(parts))]

        others = random.sample([*WAITS, *SCOPES[1:]], random.choice([1, 2, 2]))
        scopes = {scope: compose(scope) for scope in SCOPES if scope in others}
        return cls(1, {"job": compose("job", *others), **scopes})

    def change(self, number, random, is_guarded, near=None):
        """Return a release with one step added, removed or moved, if possible just before a scope's part."""
        scope, part = near or (random.choice(["job", *self.scopes]), None)
        if scope != "job" and part and random.random() < 0.3:
            scope, part = "job", scope
        lines = list(self.scopes[scope])
        current = [line for line in lines if all(line.guards.values())]
        present = {line.part for line in lines}
        candidates = {
            "add": [Line(part) for part in list_allowed(HARMLESS, scope) if part not in present],
            "remove": [line for line in current if line.part in HARMLESS],
            "move": current,
        }
        kind = random.choice([kind for kind in candidates if candidates[kind]])
        line, patch = random.choice(candidates[kind]), f"{kind}-{number}"
        if kind != "add":
            index = lines.index(line)
            lines[index : index + 1] = [line.guard(patch, False)] if is_guarded else []
        if kind != "remove":
            places = (index for index, line in enumerate(lines) if line.part == part)
            index = next(places, random.randint(0, len(lines)))
            lines.insert(index, line.guard(patch, True) if is_guarded else line)
        return Release(number, {**self.scopes, scope: lines}, self if is_guarded else None)

    def can_resume(self, other):
        """Return whether the manual promises that this code resumes the jobs that ``other`` has run."""
        return self is other or (self.guarded_from is not None and self.guarded_from.can_resume(other))

    def __str__(self):
        return f"release {self.number}"
