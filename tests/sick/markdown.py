"""Formats tables."""

ABSENT = "–"


def print_header(cells: list[str]) -> None:
    print_row(cells)
    print("|" + "---|" * len(cells))


def print_row(cells: list[str]) -> None:
    print(f"| {' | '.join(cells)} |")


def percent(share: float | None) -> str:
    """Formats a share, and never rounds it to none or all."""
    if share is None:
        return ABSENT
    if share in (0, 1):
        return f"{share:.0%}"
    return f"{min(max(share, 0.0001), 0.9999):.2%}"


def milliseconds(seconds: float | None) -> str:
    return ABSENT if seconds is None else f"{seconds * 1000:.1f} ms"
