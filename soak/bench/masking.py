"""Measure how the time to mask secrets grows with the length of an error message.

Each message repeats a prefix such as ``password=``, which can make a pattern backtrack. With 8 times the
text, linear time gives a ratio near 8 and quadratic time gives 64.
"""

from __future__ import annotations

import argparse
import timeit

from django_belay.utils.masking import mask_secrets

FACTOR = 8
PARTS = (
    "password=",
    "password='",
    "--token-",
    "('secret",
    "a://b:",
    "token=[",
    "token=b'\\",
    "cookie: ",
    "token=f(",
    "token=([",
    "<token>",
    "bearer 1",
    "a://b:c/",
    "-----BEGIN PRIVATE KEY-----",
)


def time_masking(text: str) -> float:
    """Return the shortest of five runs, in seconds."""
    return min(timeit.repeat(lambda: mask_secrets(text), number=1, repeat=5))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=1_000, help="repetitions in the smaller message")
    args = parser.parse_args()
    for part in PARTS:
        small, large = time_masking(part * args.repeats), time_masking(part * args.repeats * FACTOR)
        print(f"{part!r:32} {large * 1000:8.1f} ms, {large / small:4.1f} times the smaller message")


if __name__ == "__main__":
    main()
