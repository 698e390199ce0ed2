"""Reads tests/known-failures.txt: faults that the testers find, and that are not repaired yet."""

import re
from collections import Counter
from pathlib import Path

FILE = Path(__file__).resolve().parents[2] / "tests/known-failures.txt"


class KnownFailures:
    """The lines of one finder. In their text, ` ... ` stands for any text."""

    def __init__(self, finder: str, is_strict: bool) -> None:
        self.is_strict = is_strict
        self.counts: Counter[str] = Counter()
        self._lines: list[tuple[str, str, str]] = []
        for line in FILE.read_text().splitlines():
            fields = [field.strip() for field in line.split("|", 3)]
            if fields[0] != finder:
                continue
            if len(fields) != 4 or not all(fields):
                raise ValueError(f"{FILE}: a line needs four fields: {line}")
            _, invariant, text, fault = fields
            self._lines.append((invariant, ".*".join(map(re.escape, text.split(" ... "))), fault))

    def fault(self, invariant: str, message: str) -> str | None:
        """The known fault that a failure shows."""
        for known, pattern, fault in self._lines:
            if known == invariant and re.search(pattern, message, re.DOTALL):
                return fault
        return None

    def excuses(self, invariant: str, message: str) -> bool:
        """Counts a failure if it is known. Returns whether the test passes in spite of it."""
        fault = self.fault(invariant, message)
        if fault:
            self.counts[fault] += 1
        return bool(fault) and not self.is_strict

    def print_counts(self) -> None:
        for fault, count in self.counts.most_common():
            print(f"{count:6} known failure: {fault}")
