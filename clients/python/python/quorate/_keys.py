"""Keys and request IDs that come from requests, whose length a caller chooses."""

import hashlib

# Leaves space for the braces and the number that a sliding window adds.
_KEY_BYTES = 990
REQUEST_ID_BYTES = 255


def bounded(key: str, longest_bytes: int = _KEY_BYTES) -> str:
    """Returns `key`, or its hash if the cluster would refuse its length."""
    encoded = key.encode(errors="replace")
    return key if len(encoded) <= longest_bytes else f"sha256:{hashlib.sha256(encoded).hexdigest()}"
