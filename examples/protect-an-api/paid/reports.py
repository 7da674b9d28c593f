"""Stands in for the work that customers pay for."""

import uuid


def make_report(topic: str) -> dict[str, str]:
    return {"topic": topic, "report": str(uuid.uuid4())}
