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


def get_original(part):
    """Return the step that a part has replaced, or else the part."""
    return part.removeprefix("renamed_").removeprefix("delegated_")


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
    guarded_from: Release | None = None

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

    def replace_payment(self, number, random, is_guarded, near=None):
        """Return a release with a payment renamed or moved into a child job, if one is left in its first form.

        With a guard, a step that has no key can move too. Without one, nothing tells a worker that its work repeats.
        """
        keyless = HARMLESS if is_guarded and random.random() < 0.5 else ()
        places = [
            (scope, index)
            for scope, lines in self.scopes.items()
            for index, line in enumerate(lines)
            if line.part in (keyless or PAYMENTS) and all(line.guards.values())
            if not (keyless and scope == "block")
        ]
        stopped = [
            (scope, index) for scope, index in places if (scope, self.scopes[scope][index].part) == near
        ]
        if not places:
            return None
        scope, index = random.choice(stopped or places)
        lines = list(self.scopes[scope])
        form = "renamed" if scope == "block" else random.choice(["renamed", "delegated", "delegated"])
        form = "delegated" if keyless else form
        old, patch = lines[index], f"replace-{number}"
        new = replace(old, part=f"{form}_{old.part}")
        lines[index : index + 1] = [old.guard(patch, False), new.guard(patch, True)] if is_guarded else [new]
        return Release(number, {**self.scopes, scope: lines}, self if is_guarded else None)

    def repair(self, number, mistake):
        """Return a release that serves the jobs of this one and of its unguarded successor with ``next_call_was()``.

        Return ``None`` for a change that one condition can't repair:

        - A move.
        - A change among concurrent tasks, which have no order.
        - A step that was added or removed just before a child job. A job that was waiting for the child records the
          step after it, so its next call is the child.
        """
        changed = [scope for scope, lines in self.scopes.items() if lines != mistake.scopes[scope]]
        if changed in ([], ["gather"]):
            return None
        before, after = self.scopes[changed[0]], mistake.scopes[changed[0]]
        removed, added = (
            [one for one in before if one not in after],
            [one for one in after if one not in before],
        )
        if not (removed or added):
            return None
        parts = [line.part for line in (*removed, *added, Line("nothing"))]
        old, lines = (removed[0], before) if removed else (added[0], after)
        index = lines.index(old)
        following = [
            line.part for line in lines[index + 1 :] if line.part not in (*WAITS, "deadline", "compute")
        ]
        if parts[1] == "nothing" and following[:1] == ["child"]:
            return None
        lines = [*lines[:index], replace(old, part=f"{parts[0]} or {parts[1]}"), *lines[index + 1 :]]
        return Release(number, {**self.scopes, changed[0]: lines})

    def can_resume(self, other):
        """Return whether the manual promises that this code resumes the jobs that ``other`` has run."""
        return self is other or (self.guarded_from is not None and self.guarded_from.can_resume(other))

    def __str__(self):
        return f"release {self.number}"
