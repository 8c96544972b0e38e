"""Count the CPUs that a process may use, for ``"PROCESSES": "auto"``."""

import math
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

MEMBERSHIPS = Path("/proc/self/cgroup")
CGROUPS = Path("/sys/fs/cgroup")


def is_auto(value: object) -> bool:
    return isinstance(value, str) and value.strip().lower() == "auto"


def count_cpus() -> int:
    """Return the number of cores that this process may run on, or its container's quota, rounded up, if that is lower."""
    return min([os.process_cpu_count() or 1, *(math.ceil(quota) for quota in _list_quotas())])


def _list_quotas() -> Iterator[float]:
    """Yield the CPU quotas of this process's control groups and their ancestors. A container may see its own as the root."""
    for line in _read(MEMBERSHIPS).splitlines():
        _, controllers, group = line.split(":", 2)
        if not controllers:
            root, names = CGROUPS, ["cpu.max"]
        elif "cpu" in controllers.split(","):  # Version 1
            root, names = CGROUPS / controllers, ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        path = PurePosixPath(group.lstrip("/"))
        for directory in (path, *path.parents):
            match " ".join(_read(root / directory / name) for name in names).split():
                case [quota, period] if quota.isdecimal():  # Without a quota, it is "max" or -1.
                    yield int(quota) / int(period)


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return ""
