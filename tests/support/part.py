"""The `--part K/N` option, which selects every N-th item of a long list."""

import argparse
from collections.abc import Sequence


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--part", type=parse_part, default=(1, 1), metavar="K/N", help="only the K-th of N equal parts")


def part_of[Item](items: Sequence[Item], part: tuple[int, int]) -> Sequence[Item]:
    number, parts = part
    return items[number - 1 :: parts]


def parse_part(text: str) -> tuple[int, int]:
    number, parts = map(int, text.split("/"))
    if not 1 <= number <= parts:
        raise ValueError(text)
    return number, parts
