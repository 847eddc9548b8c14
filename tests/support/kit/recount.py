"""Counts again what a stream of numbered records has published. Shares nothing with the framework: it reads the files of the output alone, and
knows which numbers there have to be.

    recount.py records FOLDER PARTITIONS LAST    each number from 1 to LAST of each partition, once
    recount.py sums FOLDER PARTITIONS LAST       count and sum of each key (number mod 997), each window and key in one row

Ends with 1 and the reasons if anything is lost, there twice or wrong.
"""

import csv
import pathlib
import sys
from collections import Counter

KEYS = 997


def rows(folder):
    for path in sorted(pathlib.Path(folder).glob("batch=*/*.csv")):
        with open(path, newline="", encoding="utf-8") as file:
            yield from csv.DictReader(file)


def records(folder, partitions, last):
    seen = [bytearray(last + 1) for _ in range(partitions)]
    for row in rows(folder):
        partition, number = int(row["partition"]), int(row["seq"])
        if not (0 <= partition < partitions and 1 <= number <= last):
            yield f"{partition}/{number} was never there"
        elif seen[partition][number]:
            yield f"{partition}/{number} is there twice"
        else:
            seen[partition][number] = 1
    for partition, numbers in enumerate(seen):
        lost = [number for number in range(1, last + 1) if not numbers[number]]
        if lost:
            yield f"{len(lost)} of partition {partition} are lost, the first is {lost[0]}"


def sums(folder, partitions, last):
    windows, counts, totals = Counter(), Counter(), Counter()
    for row in rows(folder):
        key = int(row["key"])
        windows[row["window_start"], key] += 1
        counts[key] += int(row["n"])
        totals[key] += int(row["sum"])
    numbers = {key: range(key or KEYS, last + 1, KEYS) for key in range(KEYS)}
    more = {key: counts[key] - partitions * len(numbers.get(key, ())) for key in set(numbers) | set(counts)}
    if any(more.values()):
        lost, twice = -sum(min(n, 0) for n in more.values()), sum(max(n, 0) for n in more.values())
        yield f"{lost} records are lost, {twice} are there twice"
    yield from (f"window {start}, key {key}: {times} rows" for (start, key), times in windows.items() if times > 1)
    for key in range(KEYS):
        expected = partitions * len(numbers[key]), partitions * sum(numbers[key])
        if (counts[key], totals[key]) != expected:
            yield f"key {key}: {counts[key]} records with the sum {totals[key]} instead of {expected}"


def main():
    what, folder, partitions, last = sys.argv[1:]
    found = list({"records": records, "sums": sums}[what](folder, int(partitions), int(last)))
    print("\n".join(found[:20]) or "each once")
    sys.exit(1 if found else 0)


if __name__ == "__main__":
    main()
