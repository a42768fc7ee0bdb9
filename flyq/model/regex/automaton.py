"""Matches a syntax tree in time linear in the text, with a Thompson NFA whose state sets are cached as a DFA."""

from __future__ import annotations

import string
from array import array
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from flyq.model.limits import MIB
from flyq.model.regex.characters import CharacterTest

EDGE, NEWLINE, WORD, OTHER = range(4)
"""What is on one side of a position. `EDGE` is the start or end of the text."""
_SIDES = {"\n": NEWLINE} | dict.fromkeys(string.ascii_letters + string.digits + "_", WORD)
_ACCEPT = 0
_MAX_NODES = 200_000
"""The size of a tree with its counted repetitions expanded, which bounds the work for each character."""
_MAX_CACHED_BYTES = 8 * MIB
_TRANSITION_BYTES = 250


class Character(NamedTuple):
    test: CharacterTest


class Assertion(NamedTuple):
    """A condition on the sides before and after a position."""

    test: Callable[[int, int], bool]


class Concatenation(NamedTuple):
    items: list[Node]


class Alternation(NamedTuple):
    items: list[Node]


class Repetition(NamedTuple):
    """`most` is None if there is no upper limit."""

    item: Node
    least: int
    most: int | None


Node: TypeAlias = Character | Assertion | Concatenation | Alternation | Repetition
_Position: TypeAlias = tuple[bytes, int]
"""The NFA's states after a character, packed, and that character's side."""


def _pack(states: list[int]) -> bytes:
    return array("I", sorted(set(states))).tobytes()


class Automaton:
    """A compiled pattern. The constructor raises `ValueError` if the pattern is too large."""

    def __init__(self, tree: Node) -> None:
        self._states: list[tuple[Character | Assertion | None, list[int]]] = [(None, [])]
        self._nodes = self._cached = 0
        self._start = _pack([self._compile(tree, _ACCEPT)]), EDGE
        self._positions: dict[_Position, _Position] = {}
        self._transitions: dict[tuple[_Position, str], _Position] = {}

    def matches(self, text: str) -> bool:
        """Whether the whole text matches."""
        position, transitions = self._start, self._transitions
        for character in text:
            position = transitions.get((position, character)) or self._advance(position, character)
            if not position[0]:
                return False
        return _ACCEPT in self._reachable(position, EDGE)

    def _add(self, condition: Character | Assertion | None, targets: list[int]) -> int:
        self._states.append((condition, targets))
        return len(self._states) - 1

    def _compile(self, node: Node, target: int) -> int:
        """Add states that match `node` and then continue at `target`. Return the first."""
        self._nodes += 1
        if self._nodes > _MAX_NODES:
            raise ValueError("the pattern is too large")
        if isinstance(node, Character | Assertion):
            return self._add(node, [target])
        if isinstance(node, Alternation):
            return self._add(None, [self._compile(item, target) for item in node.items])
        first = target
        if isinstance(node, Concatenation):
            for item in reversed(node.items):
                first = self._compile(item, first)
            return first
        required = node.least
        if node.most is None:
            loop = self._add(None, choices := [target])
            choices.append(body := self._compile(node.item, loop))
            first, required = (body, required - 1) if required else (loop, 0)
        else:
            for _ in range(node.most - node.least):
                first = self._add(None, [self._compile(node.item, first), target])
        for _ in range(required):
            first = self._compile(node.item, first)
        return first

    def _reachable(self, position: _Position, after: int) -> set[int]:
        """Return the states that can be reached without consuming a character."""
        states, before = position
        found, pending = set(), array("I", states).tolist()
        while pending:
            if (state := pending.pop()) not in found:
                found.add(state)
                condition, targets = self._states[state]
                if condition is None or (isinstance(condition, Assertion) and condition.test(before, after)):
                    pending += targets
        return found

    def _advance(self, position: _Position, character: str) -> _Position:
        side, states = _SIDES.get(character, OTHER), []
        for state in self._reachable(position, side):
            condition, targets = self._states[state]
            if isinstance(condition, Character) and condition.test(character):
                states += targets
        if self._cached > _MAX_CACHED_BYTES:
            self._cached = 0
            self._positions.clear()
            self._transitions.clear()
        result = _pack(states), side
        self._cached += _TRANSITION_BYTES + (0 if result in self._positions else len(result[0]))
        # Equal positions share one object, so that a lookup need not compare their states.
        result = self._transitions[position, character] = self._positions.setdefault(result, result)
        return result
