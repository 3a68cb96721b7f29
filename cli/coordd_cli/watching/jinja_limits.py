"""Bounds what a Jinja template builds with `*` and `**`, its loops over `range`, and the text that it writes.

A template can call any method of a value, so these limits catch mistakes, and are no sandbox.
"""

import io
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, cast

import jinja2
from jinja2 import nodes
from jinja2.compiler import CodeGenerator, Frame
from jinja2.filters import do_random
from jinja2.runtime import Context
from jinja2.visitor import NodeTransformer

from coordd import limits
from coordd.limits.nesting import LimitError, check_number
from coordd_cli.watching.template_limits import ITEM_BYTES, require_size


def apply_limits(environment: jinja2.Environment) -> None:
    environment.code_generator_class = _Generator
    environment.filters |= {"_multiply": _multiply, "_power": _power}
    environment.filters |= {"count": _length, "length": _length, "random": _random}
    environment.globals["range"] = _range


def join_output(parts: Iterable[str]) -> str:
    text, left = io.StringIO(newline="\n"), limits.TEMPLATE_OUTPUT.size
    for part in parts:
        if (left := left - len(part)) < 0:
            raise LimitError(limits.TEMPLATE_OUTPUT.too_large)
        text.write(part)
    return text.getvalue()


class _Operators(NodeTransformer):
    """Replaces operators by filters, before Jinja computes constants."""

    def generic_visit(self, node: nodes.Node, *args: Any, **kwargs: Any) -> nodes.Node:
        node = super().generic_visit(node)
        if not isinstance(node, nodes.Mul | nodes.Pow):
            return node
        name = "_multiply" if isinstance(node, nodes.Mul) else "_power"
        return nodes.Filter(
            node.left, name, [node.right], [], None, None, lineno=node.lineno, environment=node.environment
        )


class _Generator(CodeGenerator):
    def visit_Template(self, node: nodes.Template, frame: Frame | None = None) -> None:  # noqa: N802
        _Operators().visit(node)
        super().visit_Template(node, frame)


def _multiply(left: Any, right: Any) -> Any:
    if isinstance(left, int) and isinstance(right, int):
        check_number(product := left * right)
        return product
    items, times = (right, left) if isinstance(left, int) else (left, right)
    if isinstance(times, int) and isinstance(items, str | list | tuple):
        require_size(len(items) * times * (1 if isinstance(items, str) else ITEM_BYTES))
    return left * right


def _power(base: Any, exponent: Any) -> Any:
    if isinstance(base, int) and isinstance(exponent, int) and exponent > 0:
        check_number(1 << min((base.bit_length() - 1) * exponent, 4 * limits.NUMBER.size) if base else 0)
    return base**exponent


@dataclass(frozen=True, repr=False)
class _LongRange:
    """A range that is too long for a loop to finish. Only iterating beyond the limit fails.

    It has no `__len__`, because `list()` would allocate that many items before it iterates.
    """

    numbers: range

    def __getattr__(self, name: str) -> Any:
        if name not in ("start", "stop", "step"):
            raise AttributeError(name)
        return getattr(self.numbers, name)

    def __repr__(self) -> str:
        return repr(self.numbers)

    def __getitem__(self, key: int | slice) -> int | range | _LongRange:
        return _bounded(self.numbers[key]) if isinstance(key, slice) else self.numbers[key]

    def __iter__(self) -> Iterator[int]:
        yield from self.numbers[: limits.TEMPLATE_ITERATIONS.size]
        raise LimitError(limits.TEMPLATE_ITERATIONS.too_large)

    def __reversed__(self) -> Iterator[int]:
        return iter(_LongRange(self.numbers[::-1]))

    def __contains__(self, item: object) -> bool:
        # A range would compare anything but an int with each of its numbers.
        is_whole = isinstance(item, int) or (isinstance(item, float) and item.is_integer())
        return is_whole and int(cast(float, item)) in self.numbers

    def count(self, item: object) -> int:
        return int(item in self)

    def index(self, item: float) -> int:
        if item not in self:
            raise ValueError(f"{item!r} is not in range")
        return self.numbers.index(int(item))


def _bounded(numbers: range) -> range | _LongRange:
    return _LongRange(numbers) if numbers[limits.TEMPLATE_ITERATIONS.size :] else numbers


def _range(*bounds: int) -> range | _LongRange:
    return _bounded(range(*bounds))


def _sized(items: Any) -> Any:
    return items.numbers if isinstance(items, _LongRange) else items


def _length(items: Any) -> int:
    return len(_sized(items))


@jinja2.pass_context  # or else Jinja would choose from a constant list once, when it compiles
def _random(context: Context, seq: Any) -> Any:
    return do_random(context, _sized(seq))
