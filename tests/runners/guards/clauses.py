"""Finds the clauses of a function, and replaces its code with a version in which each can be removed.

The replacement evaluates every clause as the original does, and passes its value through a `Switch`. A mutant thus
keeps the clause's side effects, and selecting one needs no compilation.
"""

from __future__ import annotations

import ast
import copy
import functools
import importlib
import inspect
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import click

_SWITCH = "__guard_switch__"
_Definition = ast.FunctionDef | ast.AsyncFunctionDef


class Guard(NamedTuple):
    """A function that decides. `path` is relative to the checkout."""

    path: str
    name: str

    def __str__(self) -> str:
        return f"{self.path}::{self.name}"

    @property
    def module(self) -> ModuleType:
        return importlib.import_module(self.path.removesuffix(".py").replace("/", "."))

    @property
    def is_compiled(self) -> bool:
        """Whether the accelerator has replaced the module. Its functions then have no bytecode to mutate."""
        return self.module.__file__.endswith(".so")

    def definition(self) -> ast.Module:
        """Return the function's source within its otherwise empty classes."""
        source = Path(self.module.__file__).with_name(Path(self.path).name)
        return _only_definition(_parse(str(source)), self.name)

    def function(self) -> FunctionType:
        """Raises `LookupError` unless the module itself defines the function."""
        try:
            found = functools.reduce(lambda owner, name: vars(owner)[name], self.name.split("."), self.module)
        except (ModuleNotFoundError, KeyError):
            found = None
        if isinstance(found, click.Command):
            found = found.callback
        function = inspect.unwrap(found.fget if isinstance(found, property) else found)
        if not inspect.isfunction(function) or function.__module__ != self.module.__name__:
            raise LookupError(f"{self} does not exist; correct tests/runners/guards/guards.toml")
        return function


class Mutant(NamedTuple):
    """`change` names the clause by its text, so that it stays the same when lines move."""

    guard: Guard
    change: str
    line: int

    def __str__(self) -> str:
        return f"{self.guard}: {self.change}"


class Switch:
    """Applies the mutant `active`, and notes in `differing` each mutant that would have changed a value."""

    def __init__(self) -> None:
        self.mutants: list[Mutant] = []
        self.active: int | None = None
        self.differing: set[int] = set()

    def clause(self, value: Any, always_true: int | None, always_false: int | None) -> Any:
        mutant = always_false if value else always_true
        if mutant is None:
            return value
        self.differing.add(mutant)
        return not value if mutant == self.active else value

    def bound(self, choose: Callable[[Any], Any], mutants: tuple[int | None, ...], *values: Any) -> Any:
        """Return the minimum or maximum. Each of `mutants` omits the value at its position."""
        original = result = choose(values)
        for position, mutant in enumerate(mutants):
            if mutant is not None and (other := choose(values[:position] + values[position + 1 :])) != original:
                self.differing.add(mutant)
                result = other if mutant == self.active else result
        return result

    def quantifier(self, original: Callable[[Any], bool], mutant: int, values: Iterable[Any]) -> bool:
        """Return `any` or `all` of the values. `mutant` exchanges the two."""
        if mutant == self.active:
            return all(values) if original is any else any(values)
        rest = iter(values)
        first = [bool(value) for value in itertools.islice(rest, 1)]
        result = original(itertools.chain(first, rest))
        # Both agree on equal values. The values after an early end stay unevaluated, so they may be unequal.
        has_ended_early = result is (original is any)
        if not first or has_ended_early:
            self.differing.add(mutant)
        return result

    def instrument(self, guard: Guard) -> None:
        """Add the guard's mutants. Replacing the code in place also affects the modules that imported the function."""
        function, filename = guard.function(), guard.module.__file__
        tree = copy.deepcopy(guard.definition())
        definition = next(node for node in ast.walk(tree) if isinstance(node, _Definition))
        _Rewriter(guard, definition, self.mutants).generic_visit(definition)
        module = compile(ast.fix_missing_locations(tree), filename, "exec")
        function.__code__ = next(code for code in _nested_code(module) if code.co_qualname == guard.name)
        function.__globals__[_SWITCH] = self


@functools.cache
def _parse(filename: str) -> ast.Module:
    return ast.parse(Path(filename).read_text("utf-8"))


def _only_definition(scope: Any, name: str) -> Any:
    """Return the function within its otherwise empty classes, which private names and `super()` need."""
    first, _, rest = name.partition(".")
    found = next(node for node in scope.body if getattr(node, "name", None) == first)
    reduced = copy.copy(scope)
    reduced.body = [_only_definition(found, rest) if rest else found]
    return reduced


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested_code(constant)


def _is_not(node: ast.AST) -> bool:
    return isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not)


def _is_call(node: ast.Call, *names: str) -> bool:
    return isinstance(node.func, ast.Name) and node.func.id in names and not node.keywords


def _split_chain(node: ast.expr) -> ast.expr:
    """Turn `a < b < c` into two clauses, unless evaluating `b` twice could have an effect."""
    if not isinstance(node, ast.Compare) or len(node.ops) != 2:
        return node
    middle, right = node.comparators
    if any(isinstance(part, ast.Call | ast.Await | ast.NamedExpr) for part in ast.walk(middle)):
        return node
    halves = ast.Compare(node.left, node.ops[:1], [middle]), ast.Compare(copy.deepcopy(middle), node.ops[1:], [right])
    return ast.copy_location(ast.BoolOp(ast.And(), [ast.copy_location(half, node) for half in halves]), node)


class _Rewriter(ast.NodeTransformer):
    """Routes the conditions and bounds of one function through the switch, and appends their mutants to a list."""

    def __init__(self, guard: Guard, definition: _Definition, mutants: list[Mutant]) -> None:
        self._guard, self._mutants = guard, mutants
        self._returns_bool = isinstance(definition.returns, ast.Name) and definition.returns.id == "bool"
        self._seen: Counter[str] = Counter()

    def visit(self, node: ast.AST) -> Any:
        if not isinstance(node, ast.If | ast.IfExp | ast.While):
            return super().visit(node)
        test, node.test = self._condition(node.test), ast.Constant(None)
        self.generic_visit(node)
        node.test = test
        return node

    def visit_Assert(self, node: ast.Assert) -> ast.AST:
        return node

    def visit_comprehension(self, node: ast.comprehension) -> ast.AST:
        node.iter, node.ifs = self.visit(node.iter), [self._condition(test) for test in node.ifs]
        return node

    def visit_Return(self, node: ast.Return) -> ast.AST:
        if not self._returns_bool:
            return self.generic_visit(node)
        node.value = self._condition(node.value)
        return node

    def visit_BoolOp(self, node: ast.BoolOp) -> ast.AST:
        """`value or default` is not a condition."""
        has_test = any(isinstance(value, ast.Compare | ast.BoolOp) or _is_not(value) for value in node.values)
        return self._condition(node, ()) if has_test or isinstance(node.op, ast.And) else self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> ast.AST:
        if _is_call(node, "any", "all"):
            return self._quantifier(node)
        if not _is_call(node, "min", "max") or len(node.args) < 2 or any(type(it) is ast.Starred for it in node.args):
            return self.generic_visit(node)
        mutants = tuple(
            None if isinstance(value, ast.Constant) else self._add(value, f"is omitted from {node.func.id}")
            for value in node.args
        )
        return _call("bound", node, node.func, ast.Constant(mutants), *map(self.visit, node.args))

    def _quantifier(self, node: ast.Call) -> ast.expr:
        mutant = self._add(node, "uses all" if node.func.id == "any" else "uses any")
        values = node.args[0]
        if isinstance(values, ast.GeneratorExp):
            values.generators = [self.visit(loop) for loop in values.generators]
            values.elt = self._condition(values.elt, ())
        else:
            values = self.visit(values)
        return _call("quantifier", node, node.func, ast.Constant(mutant), values)

    def _condition(self, node: ast.expr, forced: tuple[bool, ...] | None = None) -> ast.expr:
        """Add a mutant for each value in `forced`, and one that removes each operand of an `and` or an `or`.

        By default, the condition is forced to each value that the removal of its operands does not lead to.
        """
        node = _split_chain(node)
        if isinstance(node, ast.Constant):
            return node
        if _is_not(node) and isinstance(node.operand, ast.BoolOp):
            node.operand = self._condition(node.operand, forced and tuple(not value for value in forced))
            return node
        neutral = isinstance(node.op, ast.And) if isinstance(node, ast.BoolOp) else None
        forced = tuple(value for value in (True, False) if value is not neutral) if forced is None else forced
        mutants = [self._add(node, f"is {value}") if value in forced else None for value in (True, False)]
        if isinstance(node, ast.BoolOp):
            node.values = [self._condition(value, (neutral,)) for value in node.values]
        else:
            node = self.visit(node)
        return _call("clause", node, node, *map(ast.Constant, mutants)) if forced else node

    def _add(self, node: ast.expr, effect: str) -> int:
        change = f"`{ast.unparse(node)}` {effect}"
        self._seen[change] += 1
        repetition = f" ({self._seen[change]})" if self._seen[change] > 1 else ""
        self._mutants.append(Mutant(self._guard, change + repetition, node.lineno))
        return len(self._mutants) - 1


def _call(method: str, replaced: ast.expr, *arguments: ast.expr) -> ast.expr:
    function = ast.Attribute(ast.Name(_SWITCH, ast.Load()), method, ast.Load())
    return ast.copy_location(ast.Call(function, list(arguments), []), replaced)
