"""Describes the work of one worker."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Trial:
    """A measurement on a fresh cluster. It has either a `fault` and its `target`, or a `layout`."""

    system: str
    binaries: str
    rate: int
    seconds: int
    timeout: float
    request_ids: bool = False
    gateway: bool = False
    fault: str = ""
    target: str = ""
    layout: str = ""

    @property
    def name(self) -> str:
        """Returns the name of the directory for the result and the logs."""
        parts = [self.system, self.fault, self.target, self.layout, f"{self.rate}rps", f"{self.seconds}s"]
        if self.request_ids:
            parts.append("ids")
        if self.gateway:
            parts.append("gateway")
        return "_".join(part for part in parts if part)


class TrialError(Exception):
    """A trial could not be carried out, and has no result."""
