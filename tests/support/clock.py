"""A clock that tests advance explicitly."""


class ManualClock:
    def __init__(self, wall_ms: int = 1_700_000_000_000, monotonic: float = 1000.0) -> None:
        self._wall_ms = wall_ms
        self._monotonic = monotonic

    def wall_ms(self) -> int:
        return self._wall_ms

    def monotonic(self) -> float:
        return self._monotonic

    def advance(self, seconds: float) -> None:
        """Advance both the wall clock and the monotonic clock."""
        self._wall_ms += round(seconds * 1000)
        self._monotonic += seconds

    def step_wall(self, ms: int) -> None:
        """Simulate a change of the system time."""
        self._wall_ms += ms
