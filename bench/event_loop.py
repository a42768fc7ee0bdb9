"""The event loop of FlyQ's commands, in whichever version is being measured."""

try:
    from flyq.program.runtime import loop_factory
except ModuleNotFoundError:  # 0.6.0 and earlier
    from flyq.cli.common.runtime import loop_factory

__all__ = ["loop_factory"]
