"""Keys that come from requests, whose length a caller chooses."""

import hashlib

# Leaves space for the braces and the number that a sliding window adds.
_LONGEST_BYTES = 990


def bounded(key: str) -> str:
    """Returns `key`, or its hash if the cluster would refuse its length."""
    encoded = key.encode(errors="replace")
    return key if len(encoded) <= _LONGEST_BYTES else f"sha256:{hashlib.sha256(encoded).hexdigest()}"
