"""A holder of a producer's timeout fence, which counts its calls."""

from collections.abc import Callable


class Holder:
    def __init__(self, *, wants_fence: bool = True, during_timeout: Callable[[], object] = lambda: None) -> None:
        self.timeouts = self.lowerings = 0
        self.wants_fence = wants_fence
        self.during_timeout = during_timeout

    def on_timeout(self) -> bool:
        self.timeouts += 1
        self.during_timeout()
        return self.wants_fence

    def on_lowered(self) -> None:
        self.lowerings += 1
