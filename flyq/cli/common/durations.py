"""How long something takes or has taken, as people read it."""

from __future__ import annotations


def short_seconds(seconds: float) -> str:
    """Two units at most: `0.3 s`, `12 s`, `4 m 10 s`, `2 h 5 m`, `3 d 4 h`."""
    if seconds < 10:
        return f"{seconds:.1f} s" if seconds else "0 s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} m {whole % 60} s"
    if whole < 86_400:
        return f"{whole // 3600} h {whole % 3600 // 60} m"
    return f"{whole // 86_400} d {whole % 86_400 // 3600} h"
